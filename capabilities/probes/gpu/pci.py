"""PCI devices, as needed to detect GPUs and accelerators: vendor, class and driver."""

import re

import attrs

from ..access.reader import NOT_FOR_THIS_DEVICE, ProbeFiles

PCI = "/sys/bus/pci/devices"
DRM = "/sys/class/drm"

NVIDIA, AMD, INTEL = 0x10DE, 0x1002, 0x8086

# Vendors of GPUs for computing or graphics. Displays of server boards (ASPEED, Matrox) and hypervisors have other
# vendors.
GPU_VENDORS = {NVIDIA: "nvidia", AMD: "amd", INTEL: "intel", 0x1ED5: "moore_threads"}

# Display chips of server boards with the vendor number of a GPU maker, and QEMU's copies of old ATI cards.
BOARD_DISPLAYS = frozenset({(AMD, 0x515E), (AMD, 0x5969), (AMD, 0x4752), (AMD, 0x5046), (AMD, 0x5159)})

DISPLAY_CLASS, ACCELERATOR_CLASS = 0x03, 0x12
COPROCESSOR_CLASS = 0x0B40

# Drivers that reserve a device for a guest, so the host cannot use it.
PASSED_THROUGH = frozenset({"vfio-pci", "pci-stub", "xen-pciback", "pciback"})

# The driver to assume for a vendor's GPU when its driver link cannot be read.
CARD_DRIVERS = {AMD: "amdgpu", INTEL: "i915"}

NAME_LISTS = ("/usr/share/hwdata/pci.ids", "/usr/share/misc/pci.ids")


@attrs.frozen
class PciDevice:
    """One function on the PCI bus. `kind`: the 24-bit class. `driver`: None when no driver is bound."""

    address: str
    kind: int
    vendor: int
    device: int | None
    driver: str | None
    numa: int | None
    path: str

    @property
    def base_class(self) -> int:
        return self.kind >> 16

    @property
    def passed_through(self) -> bool:
        return self.driver in PASSED_THROUGH

    @property
    def is_gpu(self) -> bool:
        """True for display devices, and for accelerators and co-processors of NVIDIA and AMD."""
        if self.vendor not in GPU_VENDORS or (self.vendor, self.device) in BOARD_DISPLAYS:
            return False
        if self.base_class == DISPLAY_CLASS:
            return True
        compute = self.base_class == ACCELERATOR_CLASS or self.kind >> 8 == COPROCESSOR_CLASS
        return compute and self.vendor in (NVIDIA, AMD)


def pci_devices(files: ProbeFiles) -> list[PciDevice] | None:
    """Returns all PCI devices with a readable vendor; None when the bus cannot be listed. `kind` 0: unknown class.

    An SR-IOV virtual function is listed only if its physical device (`physfn`) is not visible, as in a guest.
    """
    names = files.listing(PCI)
    if names is None:
        return None
    found: list[PciDevice] = []
    for name in names:
        if files.link_name(f"{PCI}/{name}/physfn") in names:
            continue
        kind = hexadecimal(files, f"{PCI}/{name}/class")
        vendor = hexadecimal(files, f"{PCI}/{name}/vendor")
        if vendor is None:
            continue
        found.append(
            PciDevice(
                address=name,
                kind=kind or 0,
                vendor=vendor,
                device=hexadecimal(files, f"{PCI}/{name}/device"),
                driver=files.link_name(f"{PCI}/{name}/driver"),
                numa=numa_node(files, name),
                path=f"{PCI}/{name}",
            )
        )
    return found


def gpu_devices(files: ProbeFiles) -> list[PciDevice] | None:
    """Returns the GPUs on the PCI bus, with /sys/class/drm as the fallback; None when neither can be listed."""
    devices = pci_devices(files)
    if devices is None:
        devices = _cards(files)
    return [device for device in devices if device.is_gpu] if devices is not None else None


def _cards(files: ProbeFiles) -> list[PciDevice] | None:
    names = files.listing(DRM)
    if names is None:
        return None
    found: dict[str, PciDevice] = {}
    shown = {files.link_name(f"{DRM}/{name}/device") for name in names} - {None}
    for name in names:
        base = f"{DRM}/{name}/device"
        vendor = hexadecimal(files, f"{base}/vendor") if re.fullmatch(r"card[0-9]+", name) else None
        if vendor is None:
            continue
        address = files.link_name(base) or name
        if files.link_name(f"{base}/physfn") in shown:
            continue
        found[address] = PciDevice(
            address=address,
            kind=hexadecimal(files, f"{base}/class") or DISPLAY_CLASS << 16,
            vendor=vendor,
            device=hexadecimal(files, f"{base}/device"),
            driver=files.link_name(f"{base}/driver") or CARD_DRIVERS.get(vendor),
            numa=numa_node(files, address),
            path=base,
        )
    return list(found.values())


def hexadecimal(files: ProbeFiles, path: str) -> int | None:
    """Parses an attribute in sysfs such as `0x10de`."""
    line = files.line(path)
    if line is None:
        return None
    if re.fullmatch(r"0x[0-9a-fA-F]{1,8}", line) is None:
        files.findings.warn(path, f"not a hexadecimal number: {line[:40]!r}")
        return None
    return int(line, 16)


def numa_node(files: ProbeFiles, address: str) -> int | None:
    """Returns the NUMA node of a device; None when the firmware does not report it (-1)."""
    node = files.integer(f"{PCI}/{address}/numa_node", quiet=NOT_FOR_THIS_DEVICE)
    return node if node is not None and node >= 0 else None


def normal_address(bus_id: str) -> str:
    """Shortens NVML's eight-digit PCI domain to the kernel's four: `00000000:07:00.0` is `0000:07:00.0`."""
    domain, separator, rest = bus_id.strip().lower().partition(":")
    return f"{domain[-4:].zfill(4)}:{rest}" if separator else bus_id.strip().lower()


def product_name(files: ProbeFiles, device: PciDevice) -> str | None:
    """Returns the product name from the board, or from the system's list of PCI ids."""
    name = files.line(f"{device.path}/product_name", quiet=NOT_FOR_THIS_DEVICE)
    if name is not None:
        return name
    for path in NAME_LISTS:
        text = files.text(path)
        if text is not None:
            return listed_name(text, device.vendor, device.device)
    return None


def listed_name(pci_ids: str, vendor: int, device: int | None) -> str | None:
    """Returns the name of a device in a pci.ids file: the marketing name in brackets, if there is one."""
    start = pci_ids.find(f"\n{vendor:04x}  ")
    if device is None or start < 0:
        return None
    for line in pci_ids[start + 1 :].splitlines()[1:]:
        if line and line[0] not in "\t#":
            return None
        if line.startswith(f"\t{device:04x}  "):
            name = line[7:].strip()
            marketing = re.search(r"\[([^\]]+)\]\s*$", name)
            return marketing[1] if marketing is not None else name
    return None

"""Detects AMD GPUs by the files of their driver: memory, APUs (processors with graphics), and partitions."""

import errno
from collections.abc import Mapping, Sequence

import attrs

from ..access.findings import DetectedGpu, Findings, readable
from ..access.machine import Facades, is_linux
from ..access.reader import MIB, NOT_FOR_THIS_DEVICE, ProbeFiles, Reader, integer
from ..host.memory import machine_memory_mb
from ..host.platform import container_kind
from .pci import AMD, PciDevice, gpu_devices, product_name

NODES = "/sys/class/kfd/kfd/topology/nodes"
DRIVERS = frozenset({"amdgpu", "radeon"})

# APUs by PCI device number. Their "VRAM" is a part of the main memory.
APU_DEVICES = frozenset({
    0x15D8, 0x15DD, 0x15E7, 0x1636, 0x1638, 0x164C, 0x164D, 0x164E, 0x1681, 0x163F, 0x1506, 0x13C0, 0x15BF, 0x15C8,
    0x1900, 0x1901, 0x150E, 0x1586, 0x1114, 0x1435, 0x13FE, 0x143F, 0x74A0, 0x98E4, 0x9870, 0x9874, 0x9875, 0x9876,
    0x9877, *range(0x1304, 0x131E), *range(0x9830, 0x9840), *range(0x9850, 0x9860), *range(0x9990, 0x99A5),
})  # fmt: skip
# APUs by the graphics version in the KFD topology (90002 is 9.0.2).
APU_VERSIONS = frozenset({
    70000, 80001, 90002, 90009, 90012, 100303, 100305, 100306, 100307, 110003, 110500, 110501, 110502, 110503,
})  # fmt: skip
# A GPU with at most this many MiB is taken for an APU. Firmware reserves this much for an APU by default, and every
# supported discrete card has more.
CARVE_OUT_MB = 1024
# APUs whose CPU and GPU share one memory pool. The driver reports parts of the pool as both GPU and main memory.
ONE_MEMORY = frozenset({0x74A0})
# Heap types of the KFD that are the device's own memory.
OWN_HEAPS = frozenset({1, 2})


@attrs.frozen
class KfdNode:
    """A GPU as listed by the KFD, AMD's kernel driver for compute: a whole card, or one partition of a card."""

    address: str
    device: int
    version: int
    cpu_cores: int
    memory_mb: int | None


def probe(reader: Reader, facades: Facades) -> Findings:
    """Detects AMD GPUs, and sets `gpu_amd_count`."""
    findings = Findings("amd")
    if not is_linux(facades):
        return findings
    files = ProbeFiles(reader, findings)
    devices = gpu_devices(files)
    nodes = _nodes(files)
    cards = [device for device in devices or () if device.vendor == AMD]
    missing = _add_cards(files, cards, nodes)
    if missing and container_kind(files, facades)[0] is None:
        findings.label("gpu_missing_count", len(missing), NODES)
        findings.warn(NODES, f"does not show {', '.join(missing)}, which the driver has: {len(missing)} missing")
    if not cards:
        findings.gpus.extend(_by_node(files, node) for node in nodes)
    if devices is not None or nodes:
        findings.label("gpu_amd_count", len(findings.gpus), "/sys/bus/pci/devices")
    return findings


def _add_cards(files: ProbeFiles, cards: Sequence[PciDevice], nodes: Sequence[KfdNode]) -> list[str]:
    """Adds the usable cards to the findings, and returns the addresses of those that the KFD should show but does not.

    The KFD shows a GPU if this process can compute on it. If it shows one GPU of a model but not another, the
    missing one has failed or belongs to another container.
    """
    addresses = {node.address for node in nodes}
    computing = {device.device for device in cards if device.address in addresses}
    missing: list[str] = []
    for device in cards:
        own = [node for node in nodes if node.address == device.address]
        if not _is_usable(files, device, own):
            continue
        if own or device.device not in computing:
            files.findings.gpus.extend(_gpus(files, device, own))
        else:
            missing.append(device.address)
    return missing


def _is_usable(files: ProbeFiles, device: PciDevice, nodes: Sequence[KfdNode]) -> bool:
    """Returns True if AMD's driver uses the device, by its driver link or by files that only this driver creates."""
    if device.driver is not None:
        return device.driver in DRIVERS
    return bool(nodes) or files.exists(f"{device.path}/mem_info_vram_total")


def _gpus(files: ProbeFiles, device: PciDevice, nodes: Sequence[KfdNode]) -> list[DetectedGpu]:
    """Returns the device, or its partitions when the KFD shows several."""
    total = _mebibytes(files, f"{device.path}/mem_info_vram_total")
    used = _mebibytes(files, f"{device.path}/mem_info_vram_used")
    name = readable(product_name(files, device))
    gpu = DetectedGpu(vendor="amd", name=name, numa=device.numa, source=device.path)
    if _is_apu(device, nodes, total):
        borrowed = _mebibytes(files, f"{device.path}/mem_info_gtt_total")
        shared = _shared_mb(files, device.device, total, borrowed)
        return [attrs.evolve(gpu, unified=True, integrated=True, shared_mb=shared)]
    shares = False if total is not None or nodes else None
    gpu = attrs.evolve(gpu, unified=shares, integrated=shares)
    if len(nodes) > 1:
        return [attrs.evolve(gpu, vram_mb=node.memory_mb) for node in nodes]
    free = total - used if total is not None and used is not None and used <= total else None
    return [attrs.evolve(gpu, vram_mb=total, free_mb=free)]


def _shared_mb(files: ProbeFiles, device: int | None, carved: int | None, borrowed: int | None) -> int | None:
    """Returns the memory that an APU can use: the part reserved by firmware, plus what it can borrow."""
    machine = machine_memory_mb(files)
    if device in ONE_MEMORY:
        return machine or carved
    reachable = borrowed or machine
    return reachable + (carved or 0) if reachable is not None else None


def _is_apu(device: PciDevice, nodes: Sequence[KfdNode], total: int | None) -> bool:
    if device.device in APU_DEVICES or any(node.version in APU_VERSIONS or node.cpu_cores for node in nodes):
        return True
    return total is not None and total <= CARVE_OUT_MB


def _by_node(files: ProbeFiles, node: KfdNode) -> DetectedGpu:
    """Builds a `DetectedGpu` from a KFD node alone, for machines where no AMD card is visible on the PCI bus."""
    gpu = DetectedGpu(vendor="amd", source=NODES, unified=False, integrated=False, vram_mb=node.memory_mb)
    if node.version in APU_VERSIONS or node.device in APU_DEVICES or node.cpu_cores:
        shared = _shared_mb(files, node.device, node.memory_mb, None)
        return attrs.evolve(gpu, unified=True, integrated=True, vram_mb=None, shared_mb=shared)
    return gpu


def _nodes(files: ProbeFiles) -> list[KfdNode]:
    """Returns the KFD nodes that can compute. In a container, nodes of other containers' devices cannot be read."""
    found: list[KfdNode] = []
    for name in files.listing(NODES) or ():
        text = files.text(f"{NODES}/{name}/properties", quiet=(errno.EPERM, *NOT_FOR_THIS_DEVICE))
        properties = _properties(text or "")
        if not properties.get("simd_count") or properties.get("vendor_id", AMD) != AMD:
            continue
        location = properties.get("location_id", 0) & 0xFFFF
        bus, slot, function = location >> 8, location >> 3 & 0x1F, location & 0x7
        found.append(
            KfdNode(
                address=f"{properties.get('domain', 0):04x}:{bus:02x}:{slot:02x}.{function}",
                device=properties.get("device_id", 0),
                version=properties.get("gfx_target_version", 0),
                cpu_cores=properties.get("cpu_cores_count", 0),
                memory_mb=_own_memory_mb(files, f"{NODES}/{name}/mem_banks"),
            )
        )
    return found


def _own_memory_mb(files: ProbeFiles, banks: str) -> int | None:
    sizes: list[int] = []
    for bank in files.listing(banks) or ():
        properties = _properties(files.text(f"{banks}/{bank}/properties", quiet=(errno.EPERM,)) or "")
        if properties.get("heap_type") in OWN_HEAPS:
            sizes.append(properties.get("size_in_bytes", 0))
    return sum(sizes) // MIB or None


def _properties(text: str) -> Mapping[str, int]:
    """Parses lines with a name and a number."""
    found: dict[str, int] = {}
    for line in text.splitlines():
        name, _, value = line.partition(" ")
        number = integer(value)
        if number is not None and 0 <= number < 2**63:
            found[name] = number
    return found


def _mebibytes(files: ProbeFiles, path: str) -> int | None:
    """Reads an amount in bytes and returns it in MiB."""
    value = files.integer(path, quiet=NOT_FOR_THIS_DEVICE)
    return value // MIB if value is not None and 0 <= value < 2**60 else None

"""Detects where this process runs (hypervisor, cloud, container, WSL), and whether it has a TPM and KVM.

Clouds are identified by firmware tables (DMI), without network requests.
"""

import errno
import re
from collections.abc import Iterable, Iterator

from ..access.probe import SYSFS_UNAVAILABLE, ProbeRun
from ..access.reader import describe_error
from .cpuinfo import has_hypervisor_flag, read_processors
from .mounts import Mount, read_mounts, root_mount
from .system import KERNEL_RELEASE, normalise_arch, parse_shell_variables

DMI = "/sys/class/dmi/id"
CLOCKS = "/sys/devices/system/clocksource/clocksource0/available_clocksource"
TPM = "/sys/class/tpm"

# Pairs of (substring of a DMI vendor or product name, hypervisor). The first match wins.
HYPERVISORS_BY_DMI_TEXT = (
    ("KVM", "kvm"), ("KubeVirt", "kvm"), ("OpenStack", "kvm"), ("Amazon EC2", "kvm"), ("Google Compute Engine", "kvm"),
    ("RHEV", "kvm"), ("oVirt", "kvm"), ("VMware", "vmware"), ("VMW", "vmware"), ("innotek GmbH", "virtualbox"),
    ("VirtualBox", "virtualbox"), ("Xen", "xen"), ("HVM domU", "xen"), ("Bochs", "bochs"), ("Parallels", "parallels"),
    ("BHYVE", "bhyve"), ("Hyper-V", "hyperv"), ("Apple Virtualization", "apple"), ("QEMU", "qemu"),
)  # fmt: skip

# If the firmware names one of these hypervisors, the machine is virtual, even if its CPU lacks the `hypervisor` flag.
CONCLUSIVE_HYPERVISORS = frozenset({"vmware", "virtualbox", "bochs", "parallels", "bhyve", "qemu"})

# Pairs of (clock source, hypervisor). Each clock source exists only in guests of that hypervisor.
GUEST_CLOCKS = (("kvm-clock", "kvm"), ("hyperv", "hyperv"), ("xen", "xen"))

# Identifies cloud providers by the firmware's DMI fields. Each row is (field, prefix of its value, provider).
CLOUDS = (
    ("sys_vendor", "Amazon EC2", "aws"), ("bios_vendor", "Amazon EC2", "aws"), ("product_version", "amazon", "aws"),
    ("product_name", "Google Compute Engine", "gcp"), ("sys_vendor", "DigitalOcean", "digitalocean"),
    ("sys_vendor", "Hetzner", "hetzner"), ("chassis_asset_tag", "OracleCloud.com", "oracle"),
    ("sys_vendor", "Alibaba Cloud", "alibaba"), ("product_name", "Alibaba Cloud", "alibaba"),
    ("sys_vendor", "Vultr", "vultr"), ("sys_vendor", "Scaleway", "scaleway"), ("sys_vendor", "Akamai", "linode"),
    ("sys_vendor", "Linode", "linode"), ("sys_vendor", "UpCloud", "upcloud"), ("sys_vendor", "Exoscale", "exoscale"),
    ("product_name", "Exoscale", "exoscale"), ("sys_vendor", "Tencent Cloud", "tencent"),
    ("sys_vendor", "Huawei Cloud", "huawei"), ("chassis_asset_tag", "HUAWEICLOUD", "huawei"),
    ("sys_vendor", "OVHcloud", "ovh"), ("sys_vendor", "CloudStack", "cloudstack"),
    ("product_name", "CloudStack", "cloudstack"), ("chassis_asset_tag", "ibmcloud", "ibm"),
    ("chassis_vendor", "IBM:Cloud Compute Server", "ibm"), ("sys_vendor", "OpenStack Foundation", "openstack"),
    ("product_name", "OpenStack", "openstack"), ("sys_vendor", "Yandex", "yandex"),
    ("sys_vendor", "Nutanix", "nutanix"),
)  # fmt: skip
# The firmware's asset tag on Azure machines. Their vendor name is no help, because every Hyper-V guest has the same.
AZURE_TAG = "7783-7084-3265-9085-8269-3286-77"

# Matches the product name of a physical machine at Google or Amazon.
_BARE_METAL = re.compile(r"metal\b", re.IGNORECASE)

# Files that a runtime creates in a container, with the kind of container.
MARKER_FILES = (("/.dockerenv", "docker"), ("/.flatpak-info", "flatpak"), ("/.singularity.d", "apptainer"))
# Patterns in cgroup paths that identify a container runtime. Processes of the host are not in such cgroups.
RUNTIMES_BY_CGROUP = (
    (re.compile(r"/kubepods"), "kubernetes"),
    (re.compile(r"/docker[-/][0-9a-f]{12}"), "docker"),
    (re.compile(r"/libpod[-_]"), "podman"),
    (re.compile(r"/lxc(\.payload[./]|/)"), "lxc"),
    (re.compile(r"/ecs/"), "ecs"),
    (re.compile(r"/garden/"), "garden"),
    (re.compile(r"cri-containerd-[0-9a-f]{12}"), "containerd"),
)
# Pairs of (part of a host path, container runtime). A runtime bind-mounts files such as /etc/hosts into its containers,
# and the file's path on the host reveals which runtime it is.
RUNTIMES_BY_MOUNT_SOURCE = (
    ("/kubelet/pods/", "kubernetes"),
    ("/docker/containers/", "docker"),
    ("/overlay-containers/", "podman"),
)
MOUNTED_FILES = frozenset({"/etc/hosts", "/etc/hostname", "/etc/resolv.conf"})
# Translates the name that a container manager reports to the value of the label `container_kind`. Other names are used
# as they are. WSL maps to None, because it is not a container.
CONTAINER_KIND_ALIASES: dict[str, str | None] = {"wsl": None, "lxc-libvirt": "lxc"}
# Generic container kinds that name no runtime. They are used only if nothing more specific is found.
GENERIC_CONTAINER_KINDS = frozenset({"oci", "other", "container-other"})


def detect_virtualisation_and_platform(probe: ProbeRun) -> None:
    """Detects the hypervisor, cloud provider, container and WSL, and whether KVM and a TPM are available.

    Sets the labels `virt`, `cloud`, `container*`, `wsl`, `kvm` and `tpm`. On a physical machine, `virt` stays unset.
    """
    if not probe.on_linux:
        return
    firmware = _read_dmi_fields(probe)
    wsl = _is_wsl(probe)
    probe.set_label("wsl", wsl, KERNEL_RELEASE)
    virt, source = _detect_hypervisor(probe, firmware, normalise_arch(probe.facades.uname().machine))
    if virt == "vm-other" and wsl:
        # The hypervisor was not identified, as happens in a container on WSL, which cannot see Hyper-V's clock source.
        # Report "wsl" instead.
        virt, source = "wsl", KERNEL_RELEASE
    elif virt is None and wsl and "WSL2" in (probe.read_line(KERNEL_RELEASE) or ""):
        virt, source = "hyperv", KERNEL_RELEASE
    probe.set_label("virt", virt, source)
    probe.set_label("cloud", _cloud_provider(probe, firmware), DMI)
    _set_container_labels(probe)
    _set_kvm_label(probe)
    probe.set_label("tpm", _tpm_version(probe), TPM)


def _read_dmi_fields(probe: ProbeRun) -> dict[str, str]:
    """Returns the DMI (firmware) fields by name. Skips unreadable fields, since only root may read some of them."""
    texts: dict[str, str] = {}
    for name in sorted({name for name, _, _ in CLOUDS} | {"board_vendor", "bios_version"}):
        for directory in (DMI, "/sys/devices/virtual/dmi/id"):
            text = probe.read_line(f"{directory}/{name}", quiet=(*SYSFS_UNAVAILABLE, errno.EACCES))
            if text is not None:
                texts.setdefault(name, text)
    return texts


def _detect_hypervisor(probe: ProbeRun, firmware: dict[str, str], arch: str) -> tuple[str | None, str]:
    """Returns (name of the hypervisor, file that shows it). The name is None on a physical machine.

    First checks the files that name the hypervisor directly, and only then guesses from less reliable hints.
    """
    if probe.read_line("/sys/hypervisor/type") == "xen":
        # Xen's control domain (dom0) runs on the hypervisor, but counts as the physical host.
        is_dom0 = "control_d" in (probe.read_text("/proc/xen/capabilities") or "")
        return None if is_dom0 else "xen", "/sys/hypervisor/type"
    from_device_tree = _hypervisor_from_device_tree(probe)
    if from_device_tree is not None:
        return from_device_tree, "/proc/device-tree"
    if arch == "s390x":
        return _hypervisor_from_s390_sysinfo(probe), "/proc/sysinfo"
    return _guess_hypervisor_and_source(probe, firmware, arch)


def _guess_hypervisor_and_source(probe: ProbeRun, firmware: dict[str, str], arch: str) -> tuple[str | None, str]:
    """Guesses the hypervisor from indirect hints. Returns (its name, or None on a physical machine; the file used).

    The hints are the CPU's `hypervisor` flag, the clock source, and the vendor in the firmware (DMI). The vendor comes
    last, because clouds give their physical and virtual machines the same vendor name.
    """
    processors = read_processors(probe)
    has_flag = has_hypervisor_flag(processors)
    dmi_fields = ("sys_vendor", "product_name", "board_vendor", "bios_vendor")
    dmi_text = " ".join(firmware.get(name, "") for name in dmi_fields)
    from_dmi = _lookup_by_substring(HYPERVISORS_BY_DMI_TEXT, dmi_text)

    # An x86 machine without the `hypervisor` CPU flag is physical, unless its firmware names a product such as VMware.
    if arch in ("amd64", "386") and not has_flag and any("flags" in processor.fields for processor in processors):
        if from_dmi in CONCLUSIVE_HYPERVISORS:
            return from_dmi, DMI
        return None, "/proc/cpuinfo"
    if has_flag and (from_clock := _lookup_by_substring(GUEST_CLOCKS, probe.read_line(CLOCKS) or "")):
        return from_clock, CLOCKS
    if _BARE_METAL.search(firmware.get("product_name", "")):
        return None, DMI
    if "Microsoft Corporation" in dmi_text and "Virtual Machine" in dmi_text:
        return "hyperv", DMI
    if from_dmi:
        return from_dmi, DMI
    return "vm-other" if has_flag else None, "/proc/cpuinfo"


def _lookup_by_substring(table: Iterable[tuple[str, str]], text: str) -> str | None:
    return next((name for word, name in table if word in text), None)


def _hypervisor_from_device_tree(probe: ProbeRun) -> str | None:
    """Returns the hypervisor that the device tree indicates, or None. Machines without DMI tables need this."""
    compatible = probe.read_text("/proc/device-tree/hypervisor/compatible")
    if compatible is not None:
        entries = compatible.split("\0")
        for prefix, hypervisor in (("linux,kvm", "kvm"), ("xen", "xen"), ("vmware", "vmware")):
            if any(entry.startswith(prefix) for entry in entries):
                return hypervisor
        return "vm-other"
    if probe.exists("/proc/device-tree/ibm,partition-name"):
        emulated = "qemu" in (probe.read_text("/proc/device-tree/model") or "").lower()
        return "kvm" if emulated else "powervm"
    return None


def _hypervisor_from_s390_sysinfo(probe: ProbeRun) -> str | None:
    """Returns the hypervisor directly below this system on an IBM mainframe.

    Returns None for a system that runs directly in a logical partition (LPAR), which counts as a physical machine.
    """
    text = probe.read_text("/proc/sysinfo") or ""
    match = re.search(r"^VM00 Control Program:\s*(.+)$", text, re.MULTILINE)
    if match is None:
        return None
    return "zvm" if "z/VM" in match[1] else "kvm"


def _cloud_provider(probe: ProbeRun, firmware: dict[str, str]) -> str | None:
    if firmware.get("chassis_asset_tag") == AZURE_TAG:
        return "azure"
    for name, text, cloud in CLOUDS:
        if firmware.get(name, "").startswith(text):
            return cloud
    # Older Amazon machines are Xen guests whose UUID begins with `ec2`.
    if (probe.read_line("/sys/hypervisor/uuid") or "").startswith("ec2"):
        return "aws"
    return "aws" if ".amazon" in firmware.get("bios_version", "") else None


def _is_wsl(probe: ProbeRun) -> bool | None:
    release = probe.read_line(KERNEL_RELEASE) or probe.facades.uname().release or probe.read_line("/proc/version")
    if not release:
        return None
    marked = re.search(r"microsoft|WSL", release, re.IGNORECASE) is not None
    return marked or probe.exists("/proc/sys/fs/binfmt_misc/WSLInterop") or probe.exists("/run/WSL")


def _set_container_labels(probe: ProbeRun) -> None:
    kind, source = container_kind(probe)
    if kind is not None:
        probe.set_label("container", True, source)
        probe.set_label("container_kind", kind, source)
    elif any(probe.exists(path) for path in ("/proc/self/cgroup", "/proc/self/mountinfo", "/proc/1/environ")):
        probe.set_label("container", False, "no sign of a container")


def container_kind(probe: ProbeRun) -> tuple[str | None, str]:
    """Returns the kind of container around this process, such as "docker", and the file or variable that shows it.

    Returns (None, "") outside a container.
    """
    return next(_container_kinds_and_sources(probe), (None, ""))


def _container_kinds_and_sources(probe: ProbeRun) -> Iterator[tuple[str, str]]:
    """Yields (kind of container, source) for each sign that this process runs in a container.

    The most reliable signs come first, and an orchestrator comes before the runtime that it uses.
    """
    yield from _container_kinds_from_kubernetes_signs(probe)
    if not _is_root_a_whole_disk(probe):
        yield from _container_kinds_from_marker_files(probe)
    declared = _container_kind_declared_by_manager(probe)
    if declared is not None and declared[0] not in GENERIC_CONTAINER_KINDS:
        yield declared
    yield from _container_kinds_from_procfs(probe)
    if declared is not None:
        yield declared


def _container_kinds_from_kubernetes_signs(probe: ProbeRun) -> Iterator[tuple[str, str]]:
    if probe.facades.environment("KUBERNETES_SERVICE_HOST") or probe.exists("/var/run/secrets/kubernetes.io"):
        yield "kubernetes", "env KUBERNETES_SERVICE_HOST"
    if "/kubepods" in (probe.read_text("/proc/self/cgroup") or ""):
        yield "kubernetes", "/proc/self/cgroup"


def _container_kinds_from_marker_files(probe: ProbeRun) -> Iterator[tuple[str, str]]:
    yield from ((kind, path) for path, kind in MARKER_FILES if probe.exists(path))
    if probe.exists("/run/.containerenv"):
        engine = parse_shell_variables(probe.read_text("/run/.containerenv") or "").get("engine", "")
        yield re.split(r"[^a-z]", engine.lower(), maxsplit=1)[0] or "podman", "/run/.containerenv"


def _container_kinds_from_procfs(probe: ProbeRun) -> Iterator[tuple[str, str]]:
    for path in ("/proc/self/cgroup", "/proc/1/cgroup"):
        groups = probe.read_text(path, quiet=(errno.EACCES, errno.EPERM)) or ""
        yield from ((kind, path) for pattern, kind in RUNTIMES_BY_CGROUP if pattern.search(groups))
    if probe.exists("/proc/vz") and not probe.exists("/proc/bc"):
        yield "openvz", "/proc/vz"
    yield from ((kind, "/proc/self/mountinfo") for kind in map(_container_kind_from_mount, read_mounts(probe)) if kind)


def _container_kind_declared_by_manager(probe: ProbeRun) -> tuple[str, str] | None:
    """Returns the kind of container, such as "lxc", that a container manager wrote to /run or to the environment.

    The result is (kind, the file or variable that holds it), or None if there is no such entry.
    """
    pid1_environ = (probe.read_text("/proc/1/environ", quiet=(errno.EACCES, errno.EPERM)) or "").split("\0")
    pid1_values = (entry.removeprefix("container=") for entry in pid1_environ if entry.startswith("container="))
    declarations = (
        (probe.read_line("/run/systemd/container"), "/run/systemd/container"),
        (probe.read_line("/run/host/container-manager"), "/run/host/container-manager"),
        (next(pid1_values, None), "/proc/1/environ"),
        (probe.facades.environment("container"), "env container"),
    )
    for name, source in declarations:
        if not name or not re.fullmatch(r"[a-z][a-z0-9-]{0,31}", name):
            continue
        if kind := CONTAINER_KIND_ALIASES.get(name, name):
            return kind, source
    if probe.facades.environment("APPTAINER_CONTAINER") or probe.facades.environment("SINGULARITY_CONTAINER"):
        return "apptainer", "env APPTAINER_CONTAINER"
    return None


def _container_kind_from_mount(mount: Mount) -> str | None:
    if mount.fs_type == "fuse.lxcfs" and mount.point.startswith("/proc/"):
        return "lxc"
    return _lookup_by_substring(RUNTIMES_BY_MOUNT_SOURCE, mount.root) if mount.point in MOUNTED_FILES else None


def _is_root_a_whole_disk(probe: ProbeRun) -> bool:
    """Returns True if the mounts suggest a real machine: `/` is a whole disk file system, without container mounts.

    On such a machine, a file like /.dockerenv does not prove a container. The file remains when a disk image is built
    from a container.
    """
    table = read_mounts(probe)
    root = root_mount(table)
    if root is None or root.root != "/" or not root.source.startswith("/dev/") or root.fs_type in ("overlay", ""):
        return False
    return not any(mount.point in MOUNTED_FILES for mount in table)


def _set_kvm_label(probe: ProbeRun) -> None:
    """Sets the label `kvm` to whether this process can open /dev/kvm, which it needs to run virtual machines."""
    try:
        probe.facades.open_for_write("/dev/kvm")
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EACCES, errno.EPERM, errno.ENODEV, errno.ENXIO):
            probe.warn("/dev/kvm", describe_error(error))
            return
        probe.set_label("kvm", False, f"/dev/kvm ({describe_error(error)})")
        return
    probe.set_label("kvm", True, "/dev/kvm")


def _tpm_version(probe: ProbeRun) -> int | None:
    for name in probe.list_dir(TPM) or ():
        base = f"{TPM}/{name}"
        version = probe.read_sysfs_int(f"{base}/tpm_version_major")
        if version in (1, 2):
            return version
        # Kernels before 5.6 have no `tpm_version_major` file, so find the version in the TPM's description.
        for path in (f"{base}/device/description", f"{base}/device/caps", f"{base}/caps"):
            match = re.search(r"(?:TPM |TCG version: )([12])\.", probe.read_text(path, quiet=SYSFS_UNAVAILABLE) or "")
            if match is not None:
                return int(match[1])
    return None

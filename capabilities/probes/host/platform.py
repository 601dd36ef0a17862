"""Detects hypervisor, cloud, container, WSL, TPM, and whether virtual machines can run.

Clouds are identified by firmware tables, without network requests.
"""

import errno
import re
from collections.abc import Iterable

from ..access.findings import Findings
from ..access.machine import Facades, is_linux
from ..access.reader import NOT_FOR_THIS_DEVICE, ProbeFiles, Reader, reason
from .cpuinfo import hypervisor_flag, processors
from .mounts import mount_at, mounts
from .system import architecture, shell_fields

DMI = "/sys/class/dmi/id"
CLOCKS = "/sys/devices/system/clocksource/clocksource0/available_clocksource"
TPM = "/sys/class/tpm"

# Text in vendor or product names -> hypervisor. The first match counts.
FIRMWARE = (
    ("KVM", "kvm"), ("KubeVirt", "kvm"), ("OpenStack", "kvm"), ("Amazon EC2", "kvm"), ("Google Compute Engine", "kvm"),
    ("RHEV", "kvm"), ("oVirt", "kvm"), ("VMware", "vmware"), ("VMW", "vmware"), ("innotek GmbH", "virtualbox"),
    ("VirtualBox", "virtualbox"), ("Xen", "xen"), ("HVM domU", "xen"), ("Bochs", "bochs"), ("Parallels", "parallels"),
    ("BHYVE", "bhyve"), ("Hyper-V", "hyperv"), ("Apple Virtualization", "apple"), ("QEMU", "qemu"),
)  # fmt: skip

# Hypervisors whose firmware name proves a virtual machine, even if they hide the processor's hypervisor flag.
ONLY_VIRTUAL = frozenset({"vmware", "virtualbox", "bochs", "parallels", "bhyve", "qemu"})

# A clock source that exists only in guests of this hypervisor.
GUEST_CLOCKS = (("kvm-clock", "kvm"), ("hyperv", "hyperv"), ("xen", "xen"))

# Rows: (DMI file, prefix of its content, cloud). One matching row identifies the cloud.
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
# The asset tag of Azure machines. Their vendor is the same as for all Hyper-V machines.
AZURE_TAG = "7783-7084-3265-9085-8269-3286-77"

# A physical machine at Google or Amazon.
_BARE_METAL = re.compile(r"metal\b", re.IGNORECASE)

# Patterns in cgroup paths that identify a container runtime. Processes of the host are not in such cgroups.
GROUP_MARKS = (
    (re.compile(r"/kubepods"), "kubernetes"),
    (re.compile(r"/docker[-/][0-9a-f]{12}"), "docker"),
    (re.compile(r"/libpod[-_]"), "podman"),
    (re.compile(r"/lxc(\.payload[./]|/)"), "lxc"),
    (re.compile(r"/ecs/"), "ecs"),
    (re.compile(r"/garden/"), "garden"),
    (re.compile(r"cri-containerd-[0-9a-f]{12}"), "containerd"),
)
# A runtime bind-mounts `MOUNTED_FILES` into a container. A part of their source path identifies the runtime.
MOUNT_MARKS = (("/kubelet/pods/", "kubernetes"), ("/docker/containers/", "docker"), ("/overlay-containers/", "podman"))
MOUNTED_FILES = frozenset({"/etc/hosts", "/etc/hostname", "/etc/resolv.conf"})
# Values of the environment variable `container` -> `container_kind`, where the two differ. WSL is not a container.
CONTAINER_WORDS: dict[str, str | None] = {"wsl": None, "lxc-libvirt": "lxc"}
# Generic container kinds that name no runtime. They are used only if nothing more specific is found.
ANY_CONTAINER = frozenset({"oci", "other", "container-other"})


def probe(reader: Reader, facades: Facades) -> Findings:
    """Sets `virt`, `cloud`, `container*`, `wsl`, `kvm` and `tpm`. A physical machine has no `virt`."""
    findings = Findings("platform")
    if not is_linux(facades):
        return findings
    files = ProbeFiles(reader, findings)
    firmware = _firmware(files)
    wsl = _wsl(files, facades)
    findings.label("wsl", wsl, "/proc/sys/kernel/osrelease")
    virt, source = _virt(files, firmware, architecture(facades.uname().machine))
    if virt == "vm-other" and wsl:
        # Hyper-V is detected by a clock source that containers do not see. Then only WSL is known.
        virt, source = "wsl", "/proc/sys/kernel/osrelease"
    elif virt is None and wsl and "WSL2" in (files.line("/proc/sys/kernel/osrelease") or ""):
        virt, source = "hyperv", "/proc/sys/kernel/osrelease"
    findings.label("virt", virt, source)
    findings.label("cloud", _cloud(files, firmware), DMI)
    _container(files, facades)
    _kvm(findings, facades)
    findings.label("tpm", _tpm(files), TPM)
    return findings


def _firmware(files: ProbeFiles) -> dict[str, str]:
    """Returns the readable texts of the firmware table by name. Some are readable only by root."""
    found: dict[str, str] = {}
    for name in sorted({name for name, _, _ in CLOUDS} | {"board_vendor", "bios_version"}):
        for directory in (DMI, "/sys/devices/virtual/dmi/id"):
            text = files.line(f"{directory}/{name}", quiet=(*NOT_FOR_THIS_DEVICE, errno.EACCES))
            if text is not None:
                found.setdefault(name, text)
    return found


def _virt(files: ProbeFiles, firmware: dict[str, str], arch: str) -> tuple[str | None, str]:
    """Returns the hypervisor's name and its source.

    The order matters. Xen, the device tree and IBM Z name the hypervisor themselves, so they come first. All other
    machines give only hints, which `_by_hints` weighs.
    """
    xen = files.line("/sys/hypervisor/type")
    if xen == "xen":
        # Domain 0 runs on Xen, but it is the host.
        return (None if "control_d" in (files.text("/proc/xen/capabilities") or "") else "xen"), "/sys/hypervisor/type"
    tree = _by_tree(files)
    if tree is not None:
        return tree, "/proc/device-tree"
    if arch == "s390x":
        return _by_sysinfo(files), "/proc/sysinfo"
    return _by_hints(files, firmware, arch)


def _by_hints(files: ProbeFiles, firmware: dict[str, str], arch: str) -> tuple[str | None, str]:
    """Returns the hypervisor and its source by the processor's flag, then the clock source, then the firmware.

    The firmware comes last, because clouds give their physical and virtual machines the same vendor.
    """
    blocks = processors(files)
    virtual = hypervisor_flag(blocks)
    text = " ".join(firmware.get(name, "") for name in ("sys_vendor", "product_name", "board_vendor", "bios_vendor"))
    named = _first_named(FIRMWARE, text)
    if arch in ("amd64", "386") and not virtual and any("flags" in block.fields for block in blocks):
        return (named, DMI) if named in ONLY_VIRTUAL else (None, "/proc/cpuinfo")
    if virtual and (by_clock := _first_named(GUEST_CLOCKS, files.line(CLOCKS) or "")):
        return by_clock, CLOCKS
    if _BARE_METAL.search(firmware.get("product_name", "")):
        return None, DMI
    if "Microsoft Corporation" in text and "Virtual Machine" in text:
        return "hyperv", DMI
    return (named, DMI) if named else ("vm-other" if virtual else None, "/proc/cpuinfo")


def _first_named(table: Iterable[tuple[str, str]], text: str) -> str | None:
    return next((name for word, name in table if word in text), None)


def _by_tree(files: ProbeFiles) -> str | None:
    """Returns the hypervisor on machines without DMI: from the device tree, or a POWER partition."""
    compatible = files.text("/proc/device-tree/hypervisor/compatible")
    if compatible is not None:
        words = compatible.split("\0")
        return next((name for word, name in (("linux,kvm", "kvm"), ("xen", "xen"), ("vmware", "vmware"))
                     if any(text.startswith(word) for text in words)), "vm-other")  # fmt: skip
    if files.exists("/proc/device-tree/ibm,partition-name"):
        emulated = "qemu" in (files.text("/proc/device-tree/model") or "").lower()
        return "kvm" if emulated else "powervm"
    return None


def _by_sysinfo(files: ProbeFiles) -> str | None:
    """Returns the innermost hypervisor on IBM Z. A logical partition alone counts as a physical machine."""
    text = files.text("/proc/sysinfo") or ""
    match = re.search(r"^VM00 Control Program:\s*(.+)$", text, re.MULTILINE)
    if match is None:
        return None
    return "zvm" if "z/VM" in match[1] else "kvm"


def _cloud(files: ProbeFiles, firmware: dict[str, str]) -> str | None:
    if firmware.get("chassis_asset_tag") == AZURE_TAG:
        return "azure"
    for name, text, cloud in CLOUDS:
        if firmware.get(name, "").startswith(text):
            return cloud
    # Older Amazon machines are Xen guests whose UUID begins with `ec2`.
    if (files.line("/sys/hypervisor/uuid") or "").startswith("ec2"):
        return "aws"
    return "aws" if ".amazon" in firmware.get("bios_version", "") else None


def _wsl(files: ProbeFiles, facades: Facades) -> bool | None:
    release = files.line("/proc/sys/kernel/osrelease") or facades.uname().release or files.line("/proc/version")
    if not release:
        return None
    marked = re.search(r"microsoft|WSL", release, re.IGNORECASE) is not None
    return marked or files.exists("/proc/sys/fs/binfmt_misc/WSLInterop") or files.exists("/run/WSL")


def _container(files: ProbeFiles, facades: Facades) -> None:
    kind, source = container_kind(files, facades)
    if kind is not None:
        files.findings.label("container", True, source)
        files.findings.label("container_kind", kind, source)
    elif any(files.exists(path) for path in ("/proc/self/cgroup", "/proc/self/mountinfo", "/proc/1/environ")):
        files.findings.label("container", False, "no mark of any container")


def container_kind(files: ProbeFiles, facades: Facades) -> tuple[str | None, str]:
    """Returns the kind of container and its source. An orchestrator is preferred to the runtime under it."""
    if facades.environment("KUBERNETES_SERVICE_HOST") or files.exists("/var/run/secrets/kubernetes.io"):
        return "kubernetes", "env KUBERNETES_SERVICE_HOST"
    groups = files.text("/proc/self/cgroup") or ""
    if "/kubepods" in groups:
        return "kubernetes", "/proc/self/cgroup"
    stale = _owns_its_disk(files)
    for path, kind in (("/.dockerenv", "docker"), ("/.flatpak-info", "flatpak"), ("/.singularity.d", "apptainer")):
        if files.exists(path) and not stale:
            return kind, path
    if files.exists("/run/.containerenv") and not stale:
        engine = shell_fields(files.text("/run/.containerenv") or "").get("engine", "")
        return re.split(r"[^a-z]", engine.lower(), maxsplit=1)[0] or "podman", "/run/.containerenv"
    named = _named_kind(files, facades)
    if named[0] is not None and named[0] not in ANY_CONTAINER:
        return named
    grouped = _grouped_kind(files)
    if grouped[0] is not None:
        return grouped
    if files.exists("/proc/vz") and not files.exists("/proc/bc"):
        return "openvz", "/proc/vz"
    mounted = _mounted_kind(files)
    return mounted if mounted[0] is not None else named


def _owns_its_disk(files: ProbeFiles) -> bool:
    """Returns True if `/` is a whole file system on a disk, without the usual mounts of a container.

    A machine whose image was built from a container still has marker files such as /.dockerenv, but is no container.
    """
    found = mounts(files)
    root = mount_at(found, "/")
    whole = (
        root is not None and root.root == "/" and root.source.startswith("/dev/") and root.kind not in ("overlay", "")
    )
    return whole and not any(mount.point in MOUNTED_FILES for mount in found)


def _named_kind(files: ProbeFiles, facades: Facades) -> tuple[str | None, str]:
    """Returns the container kind that the container manager declares in /run or the environment, and its source."""
    environ = files.text("/proc/1/environ", quiet=(errno.EACCES, errno.EPERM)) or ""
    variables: Iterable[str] = environ.split("\0")
    declared = next((text.removeprefix("container=") for text in variables if text.startswith("container=")), None)
    for word, source in (
        (files.line("/run/systemd/container"), "/run/systemd/container"),
        (files.line("/run/host/container-manager"), "/run/host/container-manager"),
        (declared, "/proc/1/environ"),
        (facades.environment("container"), "env container"),
    ):
        if word is not None and re.fullmatch(r"[a-z][a-z0-9-]{0,31}", word) and CONTAINER_WORDS.get(word, word):
            return CONTAINER_WORDS.get(word, word), source
    if facades.environment("APPTAINER_CONTAINER") or facades.environment("SINGULARITY_CONTAINER"):
        return "apptainer", "env APPTAINER_CONTAINER"
    return None, ""


def _grouped_kind(files: ProbeFiles) -> tuple[str | None, str]:
    for path in ("/proc/self/cgroup", "/proc/1/cgroup"):
        groups = files.text(path, quiet=(errno.EACCES, errno.EPERM)) or ""
        for pattern, kind in GROUP_MARKS:
            if pattern.search(groups):
                return kind, path
    return None, ""


def _mounted_kind(files: ProbeFiles) -> tuple[str | None, str]:
    for mount in mounts(files):
        if mount.kind == "fuse.lxcfs" and mount.point.startswith("/proc/"):
            return "lxc", "/proc/self/mountinfo"
        for mark, kind in MOUNT_MARKS:
            if mount.point in MOUNTED_FILES and mark in mount.root:
                return kind, "/proc/self/mountinfo"
    return None, ""


def _kvm(findings: Findings, facades: Facades) -> None:
    """Sets `kvm`: only a process that may open the device can run virtual machines."""
    try:
        facades.open_for_write("/dev/kvm")
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.EACCES, errno.EPERM, errno.ENODEV, errno.ENXIO):
            findings.warn("/dev/kvm", reason(error))
            return
        findings.label("kvm", False, f"/dev/kvm ({reason(error)})")
        return
    findings.label("kvm", True, "/dev/kvm")


def _tpm(files: ProbeFiles) -> int | None:
    for name in files.listing(TPM) or ():
        base = f"{TPM}/{name}"
        version = files.integer(f"{base}/tpm_version_major", quiet=NOT_FOR_THIS_DEVICE)
        if version in (1, 2):
            return version
        # Kernels before 5.6 have only a description.
        for path in (f"{base}/device/description", f"{base}/device/caps", f"{base}/caps"):
            match = re.search(r"(?:TPM |TCG version: )([12])\.", files.text(path, quiet=NOT_FOR_THIS_DEVICE) or "")
            if match is not None:
                return int(match[1])
    return None

"""Detects the disk under the root file system, through LVM, RAID and partitions, and counts disks by class."""

import errno
import re
from collections.abc import Iterable, Mapping, Sequence

from ..access.deadline import Work, run_all
from ..access.findings import Findings
from ..access.machine import DiskUsage, Facades, is_linux
from ..access.reader import MIB, NOT_FOR_THIS_DEVICE, ProbeFiles, Reader
from .mounts import Mount, mount_at, mounts

BLOCK = "/sys/class/block"
WHOLE = "/sys/block"
NUMBERS = "/sys/dev/block"

# Timeout in seconds for reading the usage of one file system. A dead mount never answers.
USAGE_SECONDS = 2.0
# Limit of devices under one file system, with LVM on RAID on partitions.
STACK = 512

# Names of block devices that are not disks: loop, memory, optical and floppy devices, and parts of disks.
NOT_DISKS = re.compile(
    r"(loop|ram|zram|sr|scd|fd|dm-|md|bcache|zd|nullb|mtd|mtdblock|ubiblock|pmem)[0-9_]"
    r"|mmcblk[0-9]+(boot|rpmb|gp)|nvme[0-9]+c[0-9]+n"
)
# SCSI device types of disks.
SCSI_DISKS = frozenset({0, 14, 20})
# SCSI disks of hypervisors. Their rotational flag has no meaning.
VIRTUAL_VENDORS = frozenset({"QEMU", "VMware", "VMware,", "VBOX", "Msft", "Virtio", "Google", "Xen", "NUTANIX"})
# Model prefixes of virtual disks, in lower case.
VIRTUAL_MODELS = (
    "qemu", "vbox", "vmware", "orcl-vbox", "parallels virtual", "apple virtual", "bhyve", "spdk", "virtual "
)  # fmt: skip
VIRTUAL_NAMES = re.compile(r"(vd|xvd|ubd)[a-z]")
PARTITION = re.compile(
    r"((?:nvme[0-9]+n|mmcblk|md|nbd|loop|pmem|bcache|drbd|rbd)[0-9]+)p[0-9]+|((?:sd|vd|xvd|hd|dasd|ubd)[a-z]+)[0-9]+"
)
# `dasd` is a disk of a mainframe, which is a part of a storage server.
NETWORK_NAMES = re.compile(r"(nbd|rbd|drbd|etherd|dasd)")
# Network storage of a cloud: models of NVMe disks; vendors and models of SCSI disks.
NETWORK_MODELS = (
    "Amazon Elastic Block Store", "Alibaba Cloud Elastic Block Storage", "nvme_card-pd", "MSFT NVMe Accelerator",
    "Google PersistentDisk", "ORACLE BlockVolume", "HC Volume", "DO Volume", "SCW b_ssd", "SCW sbs",
)  # fmt: skip
NETWORK_TRANSPORTS = frozenset({"tcp", "rdma", "fc"})

NETWORK_SYSTEMS = frozenset({
    "nfs", "nfs4", "cifs", "smb3", "smbfs", "ceph", "glusterfs", "fuse.glusterfs", "lustre", "beegfs", "gpfs", "afs",
    "ocfs2", "gfs2", "fuse.sshfs", "fuse.s3fs", "orangefs", "pvfs2", "quobyte", "fuse.juicefs",
})  # fmt: skip
VIRTUAL_SYSTEMS = frozenset({"9p", "virtiofs", "vboxsf", "fuse.vmhgfs-fuse", "prl_fs", "drvfs", "tmpfs", "ramfs"})

# Beginning of a device-mapper uuid that joins several paths to one disk.
MULTIPATH = "mpath-"

# A flash chip of a phone or board (UFS) has several units, which appear as one SCSI disk each.
UFS_CHIP = re.compile(r".*\.ufs[a-z]*/host[0-9]+/")

# From slow to fast. A file system on several disks has the class of the slowest.
CLASSES = ("network", "hdd", "virtual", "ssd", "nvme")


def probe(reader: Reader, facades: Facades) -> Findings:
    """Sets all labels `disk_*`."""
    findings = Findings("storage")
    for path, usage in usages(facades, ("/",), findings).items():
        findings.label("disk_root_mb", usage.total // MIB or None, f"statvfs {path}")
    if not is_linux(facades):
        return findings
    files = ProbeFiles(reader, findings)
    root = mount_at(mounts(files), "/")
    if root is not None:
        _root(files, root)
    _counts(files)
    return findings


def usages(facades: Facades, paths: Sequence[str], findings: Findings) -> Mapping[str, DiskUsage]:
    """Returns size and free bytes of the file systems of `paths`. No answer in time gives a warning."""
    works = {f"statvfs {path}": Work(lambda path=path: facades.disk_usage(path), USAGE_SECONDS) for path in paths}
    found: dict[str, DiskUsage] = {}
    for path, outcome in zip(paths, run_all(works).values(), strict=True):
        if outcome.answer is not None and 0 <= outcome.answer.free <= outcome.answer.total:
            found[path] = outcome.answer
        elif outcome.answer is not None or outcome.error_number != errno.ENOENT:
            findings.warn(f"statvfs {path}", outcome.problem or "the free space is negative or above the total size")
    return found


def _root(files: ProbeFiles, root: Mount) -> None:
    """Sets `disk_root_class` and `disk_root_device`. Both stay unset if `/` is an overlay, as in most containers."""
    if root.kind in NETWORK_SYSTEMS or root.kind in VIRTUAL_SYSTEMS:
        files.findings.label(
            "disk_root_class", "network" if root.kind in NETWORK_SYSTEMS else "virtual", f"mount {root.kind}"
        )
        return
    name = _device_name(files, root)
    if name is None:
        return
    disks = _distinct(files, sorted(_disks_under(files, name)))
    classes = {_class_of(files, disk) for disk in disks} - {None}
    files.findings.label("disk_root_device", ",".join(disks), f"{BLOCK}/{name}")
    files.findings.label(
        "disk_root_class", next((name for name in CLASSES if name in classes), None), f"{BLOCK}/{name}"
    )


def _device_name(files: ProbeFiles, root: Mount) -> str | None:
    """Returns the kernel's name of a mount's block device, found by device number or else by the mount's source."""
    if root.device and not root.device.startswith("0:"):
        name = files.link_name(f"{NUMBERS}/{root.device}")
        if name is not None:
            return name
        for name in files.listing(BLOCK) or ():
            if files.line(f"{BLOCK}/{name}/dev", quiet=NOT_FOR_THIS_DEVICE) == root.device:
                return name
    # A file system on several disks names them all, separated by colons. The first one is used.
    source = root.source.partition(":")[0]
    if not source.startswith("/dev/") or source == "/dev/root":
        return None
    target = files.link_name(source)
    if target is not None:
        return target
    name = source.removeprefix("/dev/")
    return _mapped_name(files, name.removeprefix("mapper/")) if name.startswith("mapper/") else name.replace("/", "!")


def _mapped_name(files: ProbeFiles, name: str) -> str | None:
    """Returns the kernel's name of a device-mapper disk."""
    for directory in (BLOCK, WHOLE):
        for candidate in files.listing(directory) or ():
            if files.line(f"{directory}/{candidate}/dm/name", quiet=NOT_FOR_THIS_DEVICE) == name:
                return candidate
    return None


def _disks_under(files: ProbeFiles, name: str) -> set[str]:
    """Returns the disks that a block device consists of."""
    disks: set[str] = set()
    seen: set[str] = set()
    waiting = [name]
    while waiting and len(seen) < STACK:
        device = waiting.pop()
        if device in seen:
            continue
        seen.add(device)
        below = _below(files, device)
        waiting.extend(below)
        if not below:
            disks.add(device)
    return disks


def _below(files: ProbeFiles, device: str) -> Sequence[str]:
    """Returns the devices directly below a block device; empty for a disk."""
    slaves = files.listing(f"{_base(files, device)}/slaves")
    if slaves:
        return slaves
    whole = _whole_of(files, device)
    if whole != device:
        # For a partition, continue with its parent, which may itself be a RAID or device-mapper device.
        return [whole]
    if device.startswith("loop"):
        backing = _under_file(files, files.line(f"{_base(files, device)}/loop/backing_file"))
        return [backing] if backing is not None else []
    return []


def _under_file(files: ProbeFiles, path: str | None) -> str | None:
    """Returns the block device of the file system that contains a file; None when it is not visible from here.

    The file backs a loop device under `/`, so it cannot be on `/`. A path that seems to be there gives None.
    """
    if path is None or not path.startswith("/"):
        return None
    holding = _mount_of_file(files, path)
    return _device_name(files, holding) if holding is not None else None


def _mount_of_file(files: ProbeFiles, path: str) -> Mount | None:
    holding = [mount for mount in mounts(files) if path.startswith(mount.point.rstrip("/") + "/")]
    best = max(holding, key=lambda mount: len(mount.point), default=None)
    return best if best is not None and best.point != "/" else None


def _distinct(files: ProbeFiles, disks: Iterable[str]) -> list[str]:
    """Removes duplicates: a drive with two ports appears as one disk for each path to it.

    Paths to one drive have the same World Wide ID, or belong to the same multipath device. Serial numbers are compared
    too, because some different NVMe drives report the same invalid ID.
    """
    found: dict[object, str] = {}
    for disk in disks:
        base = _base(files, disk)
        chip = UFS_CHIP.match(files.link(f"{BLOCK}/{disk}") or "")
        ids = [chip[0] if chip is not None else None]
        ids.extend(files.line(f"{base}/{name}", quiet=NOT_FOR_THIS_DEVICE) for name in ("wwid", "device/wwid"))
        holders = (
            files.line(f"{_base(files, holder)}/dm/uuid", quiet=NOT_FOR_THIS_DEVICE)
            for holder in files.listing(f"{base}/holders") or ()
        )
        ids.extend(uuid for uuid in holders if uuid is not None and uuid.startswith(MULTIPATH))
        serial = files.line(f"{base}/device/serial", quiet=NOT_FOR_THIS_DEVICE)
        found.setdefault((next((one for one in ids if one), disk), serial), disk)
    return list(found.values())


def _base(files: ProbeFiles, name: str) -> str:
    return f"{BLOCK}/{name}" if files.exists(f"{BLOCK}/{name}") else f"{WHOLE}/{name}"


def _whole_of(files: ProbeFiles, name: str) -> str:
    """Returns the disk that contains a partition, or `name` itself if it is not a partition."""
    target = files.link(f"{BLOCK}/{name}")
    if target is not None:
        parent = target.rstrip("/").split("/")[-2:-1]
        # The parent directory of an NVMe disk is its controller.
        if not parent or re.fullmatch(r"block|nvme[0-9]+", parent[0]) or not name.startswith(parent[0]):
            return name
        return parent[0]
    if files.exists(f"{WHOLE}/{name}"):
        return name
    match = PARTITION.fullmatch(name)
    return (match[1] or match[2]) if match is not None else name


def _class_of(files: ProbeFiles, disk: str) -> str | None:
    """Returns nvme, ssd, hdd, virtual or network; None when unknown.

    Virtual and network disks are checked first, because they can appear as any kind. The rotational flag has no meaning
    for devices that are not disks.
    """
    base = _base(files, disk)
    if disk.startswith("loop"):
        holding = _mount_of_file(files, files.line(f"{base}/loop/backing_file") or "")
        return "network" if holding is not None and holding.kind in NETWORK_SYSTEMS else None
    if NOT_DISKS.match(disk):
        return None
    return _emulated_class(files, base, disk) or _hardware_class(files, base, disk)


def _emulated_class(files: ProbeFiles, base: str, disk: str) -> str | None:
    """Returns network or virtual, if name, model or bus show that the disk is not local hardware."""
    model = files.line(f"{base}/device/model", quiet=NOT_FOR_THIS_DEVICE) or ""
    vendor = files.line(f"{base}/device/vendor", quiet=NOT_FOR_THIS_DEVICE) or ""
    path = files.link(f"{BLOCK}/{disk}") or files.link(f"{WHOLE}/{disk}") or ""
    cloud = f"{vendor} {model}".strip().startswith(NETWORK_MODELS)
    if NETWORK_NAMES.match(disk) or cloud or "/session" in path or "/rport-" in path:
        return "network"
    if VIRTUAL_NAMES.match(disk) or vendor in VIRTUAL_VENDORS or model.lower().startswith(VIRTUAL_MODELS):
        return "virtual"
    return None


def _hardware_class(files: ProbeFiles, base: str, disk: str) -> str | None:
    """Returns the class by the interface of the disk, or by its rotational flag."""
    if disk.startswith("nvme"):
        return "network" if _is_remote_nvme(files, base) else "nvme"
    if disk.startswith("mmcblk"):
        return "ssd"
    rotational = files.line(f"{base}/queue/rotational", quiet=NOT_FOR_THIS_DEVICE)
    return {"0": "ssd", "1": "hdd"}.get(rotational or "")


def _is_remote_nvme(files: ProbeFiles, base: str) -> bool:
    """Returns True if all controllers of the NVMe disk at sysfs path `base` use a network transport."""
    transport = files.line(f"{base}/device/transport", quiet=NOT_FOR_THIS_DEVICE)
    paths = {transport} if transport is not None else set[str]()
    for name in files.listing(f"{base}/device") or () if transport is None else ():
        path = files.line(f"{base}/device/{name}/transport") if re.fullmatch(r"nvme[0-9]+", name) else None
        if path is not None:
            paths.add(path)
    return bool(paths) and paths <= NETWORK_TRANSPORTS


def _counts(files: ProbeFiles) -> None:
    """Counts disks by class, and removable ones separately. Partitions, optical and virtual devices do not count."""
    listed = [names for names in (files.listing(BLOCK), files.listing(WHOLE)) if names is not None]
    if not listed:
        return
    counts = {"ssd": 0, "hdd": 0, "nvme": 0, "removable": 0}
    kinds = {disk: _counted_as(files, disk) for disk in sorted({name for names in listed for name in names})}
    for disk in _distinct(files, [disk for disk, kind in kinds.items() if kind is not None]):
        kind = kinds[disk]
        if kind in counts:
            counts[kind] += 1
    for kind, count in counts.items():
        files.findings.label(f"disk_{kind}_count", count, BLOCK)


def _counted_as(files: ProbeFiles, disk: str) -> str | None:
    base = _base(files, disk)
    if NOT_DISKS.match(disk) or files.exists(f"{base}/partition") or _whole_of(files, disk) != disk:
        return None
    if files.line(f"{base}/hidden", quiet=NOT_FOR_THIS_DEVICE) == "1":
        return None
    # An empty card reader or unused network block device has size 0.
    if files.line(f"{base}/size", quiet=NOT_FOR_THIS_DEVICE) == "0":
        return None
    kind = files.line(f"{base}/device/type", quiet=NOT_FOR_THIS_DEVICE)
    if kind is not None and kind.isdecimal() and int(kind[:4]) not in SCSI_DISKS:
        return None
    if _is_removable(files, base, disk, kind):
        return "removable"
    return _class_of(files, disk)


def _is_removable(files: ProbeFiles, base: str, disk: str, kind: str | None) -> bool:
    """Returns True for disks with the removable flag, for USB disks, and for SD cards (an eMMC chip reports MMC)."""
    path = files.link(f"{BLOCK}/{disk}") or files.link(f"{WHOLE}/{disk}") or ""
    flagged = files.line(f"{base}/removable", quiet=NOT_FOR_THIS_DEVICE) == "1"
    return flagged or re.search(r"/usb[0-9]", path) is not None or kind == "SD"

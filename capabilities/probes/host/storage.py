"""Detects the disks that hold the root file system, and counts the machine's disks by type, such as SSD or NVMe.

Also reads the size and free space of file systems.
"""

import errno
import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from functools import partial

from ..access.machine import DiskUsage, Facades
from ..access.probe import ProbeRun
from ..access.reader import MIB
from ..access.timed_calls import CallOutcome, TimedCall, run_in_threads
from .mounts import Mount, read_mounts, root_mount

BLOCK = "/sys/class/block"
WHOLE_DISKS = "/sys/block"
DEVICES_BY_NUMBER = "/sys/dev/block"

# Timeout in seconds for reading the usage of one file system. A dead mount never answers.
USAGE_SECONDS = 2.0
# Maximum number of block devices to visit under one file system, to bound the time. It is ample for LVM on RAID.
MAX_STACKED_DEVICES = 512

# Names of block devices that are not disks: loop, memory, optical and floppy devices, and parts of disks.
NOT_DISKS = re.compile(
    r"(loop|ram|zram|sr|scd|fd|dm-|md|bcache|zd|nullb|mtd|mtdblock|ubiblock|pmem)[0-9_]"
    r"|mmcblk[0-9]+(boot|rpmb|gp)|nvme[0-9]+c[0-9]+n"
)
# The SCSI device type numbers that stand for disks.
SCSI_DISKS = frozenset({0, 14, 20})
# Vendor names of the SCSI disks that hypervisors emulate. Their `rotational` flag does not tell an SSD from an HDD.
VIRTUAL_VENDORS = frozenset({"QEMU", "VMware", "VMware,", "VBOX", "Msft", "Virtio", "Google", "Xen", "NUTANIX"})
# Model prefixes of virtual disks, in lower case.
VIRTUAL_MODELS = (
    "qemu", "vbox", "vmware", "orcl-vbox", "parallels virtual", "apple virtual", "bhyve", "spdk", "virtual "
)  # fmt: skip
VIRTUAL_NAMES = re.compile(r"(vd|xvd|ubd)[a-z]")
PARTITION = re.compile(
    r"((?:nvme[0-9]+n|mmcblk|md|nbd|loop|pmem|bcache|drbd|rbd)[0-9]+)p[0-9]+|((?:sd|vd|xvd|hd|dasd|ubd)[a-z]+)[0-9]+"
)
# Matches the names of network block devices. A mainframe's `dasd` disk counts, because it is on a storage server.
NETWORK_NAMES = re.compile(r"(nbd|rbd|drbd|etherd|dasd)")
# Prefixes of the names of cloud providers' network disks. A name is the disk's vendor, if any, followed by its model.
NETWORK_MODELS = (
    "Amazon Elastic Block Store", "Alibaba Cloud Elastic Block Storage", "nvme_card-pd", "MSFT NVMe Accelerator",
    "Google PersistentDisk", "ORACLE BlockVolume", "HC Volume", "DO Volume", "SCW b_ssd", "SCW sbs",
)  # fmt: skip
NETWORK_TRANSPORTS = frozenset({"tcp", "rdma", "fc"})

NETWORK_FILE_SYSTEMS = frozenset({
    "nfs", "nfs4", "cifs", "smb3", "smbfs", "ceph", "glusterfs", "fuse.glusterfs", "lustre", "beegfs", "gpfs", "afs",
    "ocfs2", "gfs2", "fuse.sshfs", "fuse.s3fs", "orangefs", "pvfs2", "quobyte", "fuse.juicefs",
})  # fmt: skip
VIRTUAL_FILE_SYSTEMS = frozenset({"9p", "virtiofs", "vboxsf", "fuse.vmhgfs-fuse", "prl_fs", "drvfs", "tmpfs", "ramfs"})

# The prefix of the device-mapper UUID of a multipath device, which joins several paths to one disk.
MULTIPATH_UUID_PREFIX = "mpath-"

# Matches the sysfs path of a UFS flash chip, as in phones. One chip appears as several SCSI disks.
UFS_CHIP = re.compile(r".*\.ufs[a-z]*/host[0-9]+/")

# The disk classes, from slowest to fastest. A file system on several disks gets the class of its slowest disk.
DISK_CLASSES = ("network", "hdd", "virtual", "ssd", "nvme")


def detect_disks(probe: ProbeRun) -> None:
    """Detects the size and type of the root disk, and the number of disks of each type. Sets the `disk_*` labels."""
    for path, usage in valid_disk_usages(probe, ("/",)).items():
        probe.set_label("disk_root_mb", usage.total // MIB or None, f"statvfs {path}")
    if not probe.on_linux:
        return
    root = root_mount(read_mounts(probe))
    if root is not None:
        _set_root_disk_labels(probe, root)
    _set_disk_count_labels(probe)


def query_disk_usages(facades: Facades, paths: Sequence[str]) -> dict[str, CallOutcome[DiskUsage]]:
    """Queries the size and free space of the file systems at `paths`, in parallel and with a timeout.

    Returns the result or the error for each path. The numbers are not checked for plausibility.
    """
    names = {path: f"statvfs {path}" for path in paths}
    outcomes = run_in_threads(
        {name: TimedCall(partial(facades.disk_usage, path), USAGE_SECONDS) for path, name in names.items()}
    )
    return {path: outcomes[name] for path, name in names.items()}


def valid_disk_usages(probe: ProbeRun, paths: Sequence[str]) -> Mapping[str, DiskUsage]:
    """Returns size and free bytes of the file systems of `paths`. A path that fails or times out is left out."""
    by_path: dict[str, DiskUsage] = {}
    for path, outcome in query_disk_usages(probe.facades, paths).items():
        if outcome.result is not None and 0 <= outcome.result.free <= outcome.result.total:
            by_path[path] = outcome.result
        elif outcome.error_number != errno.ENOENT:
            probe.warn(f"statvfs {path}", outcome.problem or "the free space is negative or above the total size")
    return by_path


def _set_root_disk_labels(probe: ProbeRun, root: Mount) -> None:
    """Sets labels for the type (`disk_root_class`) and the names (`disk_root_device`) of the disks that hold `/`.

    Both stay unset if `/` is an overlay file system, as in most containers.
    """
    if root.fs_type in NETWORK_FILE_SYSTEMS or root.fs_type in VIRTUAL_FILE_SYSTEMS:
        probe.set_label(
            "disk_root_class", "network" if root.fs_type in NETWORK_FILE_SYSTEMS else "virtual", f"mount {root.fs_type}"
        )
        return
    name = _block_device_name(probe, root)
    if name is None:
        return
    disks = _deduplicate_multipath(probe, sorted(_disks_backing_block_device(probe, name)))
    classes = {_classify_disk(probe, disk) for disk in disks} - {None}
    probe.set_label("disk_root_device", ",".join(disks), f"{BLOCK}/{name}")
    probe.set_label(
        "disk_root_class", next((name for name in DISK_CLASSES if name in classes), None), f"{BLOCK}/{name}"
    )


def _block_device_name(probe: ProbeRun, root: Mount) -> str | None:
    """Returns the kernel's name for the block device of a mount, such as "sda1", or None if there is none.

    The device number is tried first, and then the mount's source path.
    """
    if root.device and not root.device.startswith("0:"):
        name = probe.link_basename(f"{DEVICES_BY_NUMBER}/{root.device}")
        if name is not None:
            return name
        for name in probe.list_dir(BLOCK) or ():
            if probe.read_sysfs(f"{BLOCK}/{name}/dev") == root.device:
                return name
    # The source of a file system on several disks lists all of them, separated by colons. Use the first disk.
    source = root.source.partition(":")[0]
    if not source.startswith("/dev/") or source == "/dev/root":
        return None
    target = probe.link_basename(source)
    if target is not None:
        return target
    name = source.removeprefix("/dev/")
    return (
        _device_mapper_name(probe, name.removeprefix("mapper/"))
        if name.startswith("mapper/")
        else name.replace("/", "!")
    )


def _device_mapper_name(probe: ProbeRun, name: str) -> str | None:
    """Returns the kernel's name, such as "dm-0", for the device /dev/mapper/`name`, or None if it is not found."""
    for directory in (BLOCK, WHOLE_DISKS):
        for candidate in probe.list_dir(directory) or ():
            if probe.read_sysfs(f"{directory}/{candidate}/dm/name") == name:
                return candidate
    return None


def _disks_backing_block_device(probe: ProbeRun, name: str) -> set[str]:
    """Returns the disks that hold the block device `name`, by following partitions, RAID, LVM and loop devices."""
    disks: set[str] = set()
    seen: set[str] = set()
    waiting = [name]
    while waiting and len(seen) < MAX_STACKED_DEVICES:
        device = waiting.pop()
        if device in seen:
            continue
        seen.add(device)
        below = _underlying_devices(probe, device)
        waiting.extend(below)
        if not below:
            disks.add(device)
    return disks


def _underlying_devices(probe: ProbeRun, device: str) -> Sequence[str]:
    """Returns the devices directly below a block device; empty for a disk."""
    slaves = probe.list_dir(f"{_block_device_sysfs_dir(probe, device)}/slaves")
    if slaves:
        return slaves
    whole = _disk_of_partition(probe, device)
    if whole != device:
        # For a partition, continue with its parent, which may itself be a RAID or device-mapper device.
        return [whole]
    mount = _loop_backing_mount(probe, device)
    backing = _block_device_name(probe, mount) if mount is not None else None
    return [backing] if backing is not None else []


def _loop_backing_mount(probe: ProbeRun, device: str) -> Mount | None:
    """Returns the mount that holds the image file of a loop device. Returns None for other devices, or if not found.

    The mount at `/` is never returned. When the root file system is on a loop device, it cannot hold its own image
    file.
    """
    path = (
        probe.read_line(f"{_block_device_sysfs_dir(probe, device)}/loop/backing_file")
        if device.startswith("loop")
        else None
    )
    if path is None:
        return None
    parents = [mount for mount in read_mounts(probe) if mount.point != "/" and path.startswith(mount.point + "/")]
    return max(parents, key=lambda mount: len(mount.point), default=None)


def _deduplicate_multipath(probe: ProbeRun, disks: Iterable[str]) -> list[str]:
    """Returns `disks` with only one name for each physical drive.

    The kernel lists a drive several times if the drive is connected through several paths (multipath).
    """
    by_identity: dict[object, str] = {}
    for disk in disks:
        base = _block_device_sysfs_dir(probe, disk)
        # Identify the drive by the first id that it has: its UFS flash chip, its World Wide ID, or its multipath UUID.
        chip = UFS_CHIP.match(probe.read_link(f"{BLOCK}/{disk}") or "")
        ids = [chip[0] if chip is not None else None]
        ids.extend(probe.read_sysfs(f"{base}/{name}") for name in ("wwid", "device/wwid"))
        for holder in probe.list_dir(f"{base}/holders") or ():
            uuid = probe.read_sysfs(f"{_block_device_sysfs_dir(probe, holder)}/dm/uuid")
            if uuid is not None and uuid.startswith(MULTIPATH_UUID_PREFIX):
                ids.append(uuid)
        drive_id = next(filter(None, ids), disk)
        # Compare serial numbers too, because some different NVMe drives report the same invalid World Wide ID.
        serial = probe.read_sysfs(f"{base}/device/serial")
        by_identity.setdefault((drive_id, serial), disk)
    return list(by_identity.values())


def _block_device_sysfs_dir(probe: ProbeRun, name: str) -> str:
    return f"{BLOCK}/{name}" if probe.exists(f"{BLOCK}/{name}") else f"{WHOLE_DISKS}/{name}"


def _disk_of_partition(probe: ProbeRun, name: str) -> str:
    """Returns the disk that contains a partition, or `name` itself if it is not a partition."""
    target = probe.read_link(f"{BLOCK}/{name}")
    if target is not None:
        parent = target.rstrip("/").split("/")[-2:-1]
        # In sysfs, a partition's parent directory is its disk. A whole disk's parent is `block` or an NVMe controller.
        if not parent or re.fullmatch(r"block|nvme[0-9]+", parent[0]) or not name.startswith(parent[0]):
            return name
        return parent[0]
    if probe.exists(f"{WHOLE_DISKS}/{name}"):
        return name
    match = PARTITION.fullmatch(name)
    return (match[1] or match[2]) if match is not None else name


def _classify_disk(probe: ProbeRun, disk: str) -> str | None:
    """Returns the class of a disk: nvme, ssd, hdd, virtual or network. Returns None if unknown, or if it is no disk.

    Virtual and network disks are recognised first, because they can pose as any kind of physical disk.
    """
    base, mount = _block_device_sysfs_dir(probe, disk), _loop_backing_mount(probe, disk)
    if mount is not None and mount.fs_type in NETWORK_FILE_SYSTEMS:
        return "network"
    if NOT_DISKS.match(disk):
        return None
    return _classify_virtual_or_network_disk(probe, base, disk) or _classify_physical_disk(probe, base, disk)


def _classify_virtual_or_network_disk(probe: ProbeRun, base: str, disk: str) -> str | None:
    """Returns "network" or "virtual" if the name, model or bus shows that the disk is not local hardware."""
    model = probe.read_sysfs(f"{base}/device/model") or ""
    vendor = probe.read_sysfs(f"{base}/device/vendor") or ""
    path = probe.read_link(f"{BLOCK}/{disk}") or probe.read_link(f"{WHOLE_DISKS}/{disk}") or ""
    cloud = f"{vendor} {model}".strip().startswith(NETWORK_MODELS)
    if NETWORK_NAMES.match(disk) or cloud or "/session" in path or "/rport-" in path:
        return "network"
    if VIRTUAL_NAMES.match(disk) or vendor in VIRTUAL_VENDORS or model.lower().startswith(VIRTUAL_MODELS):
        return "virtual"
    return None


def _classify_physical_disk(probe: ProbeRun, base: str, disk: str) -> str | None:
    """Returns "nvme", "ssd" or "hdd" for a disk that looks physical, or None if unknown.

    An NVMe disk that is attached over a network gives "network".
    """
    if disk.startswith("nvme"):
        return "network" if _is_remote_nvme(probe, base) else "nvme"
    if disk.startswith("mmcblk"):
        return "ssd"
    rotational = probe.read_sysfs(f"{base}/queue/rotational")
    return {"0": "ssd", "1": "hdd"}.get(rotational or "")


def _is_remote_nvme(probe: ProbeRun, base: str) -> bool:
    """Returns True if all controllers of the NVMe disk at sysfs path `base` use a network transport."""
    transport = probe.read_sysfs(f"{base}/device/transport")
    if transport is not None:
        return transport in NETWORK_TRANSPORTS
    controllers = [name for name in probe.list_dir(f"{base}/device") or () if re.fullmatch(r"nvme[0-9]+", name)]
    transports = {probe.read_line(f"{base}/device/{name}/transport") for name in controllers} - {None}
    return bool(transports) and transports <= NETWORK_TRANSPORTS


def _set_disk_count_labels(probe: ProbeRun) -> None:
    """Sets the numbers of SSDs, hard disks, NVMe disks and removable disks.

    Partitions, optical drives and virtual devices are not counted.
    """
    listed = [names for names in (probe.list_dir(BLOCK), probe.list_dir(WHOLE_DISKS)) if names is not None]
    if not listed:
        return
    kinds = {
        disk: _disk_category_for_counting(probe, disk) for disk in sorted({name for names in listed for name in names})
    }
    counts = Counter(
        kinds[disk] for disk in _deduplicate_multipath(probe, [disk for disk in kinds if kinds[disk] is not None])
    )
    for kind in ("ssd", "hdd", "nvme", "removable"):
        probe.set_label(f"disk_{kind}_count", counts[kind], BLOCK)


def _disk_category_for_counting(probe: ProbeRun, disk: str) -> str | None:
    """Returns the type of a disk, such as "ssd" or "removable".

    Returns None if the type is unknown, or the block device is not a whole, visible, non-empty disk.
    """
    base = _block_device_sysfs_dir(probe, disk)
    if NOT_DISKS.match(disk) or probe.exists(f"{base}/partition") or _disk_of_partition(probe, disk) != disk:
        return None
    if probe.read_sysfs(f"{base}/hidden") == "1":
        return None
    # Skip devices of size 0, such as an empty card reader or an unused network block device.
    if probe.read_sysfs(f"{base}/size") == "0":
        return None
    kind = probe.read_sysfs(f"{base}/device/type")
    if kind is not None and kind.isdecimal() and int(kind[:4]) not in SCSI_DISKS:
        return None
    if _is_removable(probe, base, disk, kind):
        return "removable"
    return _classify_disk(probe, disk)


def _is_removable(probe: ProbeRun, base: str, disk: str, kind: str | None) -> bool:
    """Returns True for a disk that the kernel marks as removable, a USB disk, or an SD card.

    `kind` is the device type from sysfs. It tells an SD card ("SD") from a soldered eMMC chip ("MMC").
    """
    path = probe.read_link(f"{BLOCK}/{disk}") or probe.read_link(f"{WHOLE_DISKS}/{disk}") or ""
    flagged = probe.read_sysfs(f"{base}/removable") == "1"
    return flagged or re.search(r"/usb[0-9]", path) is not None or kind == "SD"

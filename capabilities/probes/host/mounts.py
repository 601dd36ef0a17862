"""The mount table, as far as probes need it."""

import re
from collections.abc import Iterable

import attrs

from ..access.reader import ProbeFiles

# Limit of mounts that are read. A host with thousands of containers has about ten thousand.
MOUNTS = 20_000

_ESCAPE = re.compile(r"\\([0-7]{3})")


@attrs.frozen
class Mount:
    """One mount: device number, root within the file system, mount point, type, source and options."""

    device: str
    root: str
    point: str
    kind: str
    source: str
    options: frozenset[str]

    @classmethod
    def plain(cls, point: str) -> "Mount":
        """Returns a stand-in mount with only a mount point, for use when the mount table has no matching entry."""
        return cls(device="", root="/", point=point, kind="", source="", options=frozenset())


def mounts(files: ProbeFiles) -> list[Mount]:
    """Returns the mounts, oldest first; empty when the table cannot be read."""
    text = files.text("/proc/self/mountinfo")
    if text is not None:
        return [mount for mount in map(_from_mountinfo, text.splitlines()[:MOUNTS]) if mount is not None]
    for path in ("/proc/self/mounts", "/proc/mounts", "/etc/mtab"):
        text = files.text(path)
        if text is not None:
            return [mount for mount in map(_from_mounts, text.splitlines()[:MOUNTS]) if mount is not None]
    return []


def mount_at(found: Iterable[Mount], point: str) -> Mount | None:
    """Returns the visible mount at this mount point. Of several stacked mounts, the last is visible."""
    last = None
    for mount in found:
        if mount.point == point and mount.kind != "rootfs":
            last = mount
    return last


def _from_mountinfo(line: str) -> Mount | None:
    head, separator, tail = line.partition(" - ")
    fields, rest = head.split(" "), tail.split(" ")
    if not separator or len(fields) < 6 or len(rest) < 2:
        return None
    options = rest[2] if len(rest) > 2 else ""
    return Mount(
        device=fields[2],
        root=_plain(fields[3]),
        point=_plain(fields[4]),
        kind=rest[0],
        source=_plain(rest[1]),
        options=frozenset(options.split(",")),
    )


def _from_mounts(line: str) -> Mount | None:
    fields = line.split(" ")
    if len(fields) < 4:
        return None
    return Mount(
        device="",
        root="/",
        point=_plain(fields[1]),
        kind=fields[2],
        source=_plain(fields[0]),
        options=frozenset(fields[3].split(",")),
    )


def _plain(field: str) -> str:
    """Decodes the octal escapes for blanks, tabs, newlines and backslashes."""
    return _ESCAPE.sub(lambda match: chr(int(match[1], 8) & 0xFF), field)

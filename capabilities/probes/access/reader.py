"""Reads files for probes: a protocol of four methods, the real file system, a cache, and look-ups that never raise."""

import copy
import errno
import os
import re
from collections.abc import Callable, Collection
from typing import Generic, Protocol, TypeVar

import attrs

from .findings import Findings, cleaned

MIB = 1024 * 1024
# Limit of a file in bytes. The largest ones are pci.ids (1.5 MiB) and cpuinfo on 512 CPUs (1 MiB).
READ_BYTES = 8 * MIB
# Limit of entries in a directory. /proc of a busy server has tens of thousands.
LIST_ENTRIES = 65536
# Limit of numbers in a kernel list of CPUs or NUMA nodes. Kernels support at most 8192 CPUs, so more is invalid.
SET_MEMBERS = 65536
# Limit of characters in a kernel list: enough for every second number up to `SET_MEMBERS`.
LIST_CHARACTERS = 256 * 1024
# Errors that mean that a file, device or process does not exist. They cause no warning.
ABSENT = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ENODEV, errno.ENXIO, errno.ESRCH})
# Errors that sysfs attributes give on healthy machines: the device sleeps, is unplugged, or lacks the attribute.
NOT_FOR_THIS_DEVICE = frozenset({errno.EINVAL, errno.ENODATA, errno.EOPNOTSUPP, errno.EAGAIN})

_INTEGER = re.compile(r"[+-]?[0-9]{1,20}", re.ASCII)
_RANGE = re.compile(r"([0-9]{1,7})(?:-([0-9]{1,7}))?", re.ASCII)

Answer = TypeVar("Answer")


class Reader(Protocol):
    """The file system for probes. All methods except `exists` raise OSError."""

    def read_text(self, path: str) -> str: ...

    def listdir(self, path: str) -> list[str]: ...

    def readlink(self, path: str) -> str: ...

    def exists(self, path: str) -> bool: ...


class SystemReader:
    """The real file system. Opening never blocks: a FIFO reads as empty."""

    def read_text(self, path: str) -> str:
        return read_bytes(path, READ_BYTES).decode("utf-8", "replace")

    def listdir(self, path: str) -> list[str]:
        return os.listdir(path)  # noqa: PTH208 - paths are strings here, and a survey reads thousands

    def readlink(self, path: str) -> str:
        return os.readlink(path)  # noqa: PTH115 - see above

    def exists(self, path: str) -> bool:
        return os.path.exists(path)  # noqa: PTH110 - see above


def read_bytes(path: str, limit: int) -> bytes:
    """Returns the whole file. Raises EFBIG when it is longer than `limit`."""
    handle = os.open(path, os.O_RDONLY | getattr(os, "O_CLOEXEC", 0) | getattr(os, "O_NONBLOCK", 0))
    try:
        parts: list[bytes] = []
        left = limit
        while part := os.read(handle, 65536):
            parts.append(part)
            left -= len(part)
            if left < 0:
                raise OSError(errno.EFBIG, "the file exceeds the size limit", path)
    finally:
        os.close(handle)
    return b"".join(parts)


class CachedReader:
    """A `Reader` that caches results for one detection, so a file that several probes need is read once.

    Threads may share it; in the worst case two of them read the same file.
    """

    def __init__(self, reader: Reader) -> None:
        self._texts = _Memory(reader.read_text)
        self._lists = _Memory(reader.listdir)
        self._links = _Memory(reader.readlink)
        self._found = _Memory(reader.exists)

    def read_text(self, path: str) -> str:
        return self._texts.ask(path)

    def listdir(self, path: str) -> list[str]:
        return self._lists.ask(path)

    def readlink(self, path: str) -> str:
        return self._links.ask(path)

    def exists(self, path: str) -> bool:
        return self._found.ask(path)


@attrs.define
class _Memory(Generic[Answer]):
    """A cache of the results and errors of one `Reader` method, by path."""

    _ask: Callable[[str], Answer]
    _answers: dict[str, Answer] = attrs.field(factory=dict[str, Answer])
    _failures: dict[str, OSError] = attrs.field(factory=dict[str, OSError])

    def ask(self, path: str) -> Answer:
        if path in self._answers:
            return self._answers[path]
        if (failure := self._failures.get(path)) is not None:
            raise copy.copy(failure)
        try:
            answer = self._answers[path] = self._ask(path)
        except OSError as error:
            # A copy has no traceback. A traceback would keep the probe's frames and this cache in a reference cycle.
            self._failures[path] = copy.copy(error)
            raise
        return answer


@attrs.frozen
class ProbeFiles:
    """File access for one probe that never raises. A missing file gives None; other errors also add a warning.

    The `quiet` argument of a method lists more errno values that add no warning.
    """

    reader: Reader
    findings: Findings

    def text(self, path: str, *, quiet: Collection[int] = ()) -> str | None:
        return self._asked(self.reader.read_text, path, quiet)

    def line(self, path: str, *, quiet: Collection[int] = ()) -> str | None:
        """Returns the content of a one-line file without surrounding whitespace; None if empty or unreadable."""
        text = self.text(path, quiet=quiet)
        return (text.strip(" \t\r\n\0") or None) if text is not None else None

    def integer(self, path: str, *, quiet: Collection[int] = ()) -> int | None:
        """Returns the decimal number in a file. Other content gives a warning."""
        line = self.line(path, quiet=quiet)
        if line is None:
            return None
        number = integer(line)
        if number is None:
            self.findings.warn(path, f"not a number: {cleaned(line[:40])!r}")
        return number

    def members(self, path: str) -> frozenset[int] | None:
        """Returns the numbers of a kernel list such as `0-3,8`. An empty file is an empty set."""
        text = self.text(path)
        if text is None:
            return None
        found = members(text)
        if found is None:
            self.findings.warn(path, f"not a list of numbers: {cleaned(text.strip()[:40])!r}")
        return found

    def listing(self, path: str) -> list[str] | None:
        """Returns the names in a directory, sorted; None when it is absent or cannot be listed."""
        names = self._asked(self.reader.listdir, path, ())
        if names is None:
            return None
        if len(names) > LIST_ENTRIES:
            self.findings.warn(path, f"{len(names)} entries, only {LIST_ENTRIES} are looked at")
        return sorted(names[:LIST_ENTRIES], key=natural)

    def link(self, path: str) -> str | None:
        """Returns the target of a symbolic link, as written in it."""
        return self._asked(self.reader.readlink, path, NOT_FOR_THIS_DEVICE)

    def link_name(self, path: str) -> str | None:
        """Returns the last part of a link's target, such as the driver's name of `.../device/driver`."""
        target = self.link(path)
        return (target.rstrip("/").rpartition("/")[2] or None) if target is not None else None

    def exists(self, path: str) -> bool:
        try:
            return self.reader.exists(path)
        except (OSError, ValueError) as error:
            self.findings.warn(path, reason(error))
            return False

    def _asked(self, ask: Callable[[str], Answer], path: str, quiet: Collection[int]) -> Answer | None:
        try:
            return ask(path)
        except OSError as error:
            if error.errno not in ABSENT and error.errno not in quiet:
                self.findings.warn(path, reason(error))
        except ValueError as error:
            self.findings.warn(path, reason(error))
        return None


def reason(error: BaseException) -> str:
    """Formats an error for a warning, with the name of its errno if it has one: `EACCES: Permission denied`."""
    if isinstance(error, OSError) and error.errno is not None:
        return f"{errno.errorcode.get(error.errno, error.errno)}: {os.strerror(error.errno)}"
    return f"{type(error).__name__}: {error}"


def integer(text: str) -> int | None:
    """Parses at most 20 ASCII digits with an optional sign; None for anything else."""
    text = text.strip()
    return int(text) if _INTEGER.fullmatch(text) else None


def members(text: str) -> frozenset[int] | None:
    """Parses a kernel list (`0-3,8`); None for anything else."""
    found: set[int] = set()
    if len(text) > LIST_CHARACTERS:
        return None
    for part in text.strip(" \t\r\n\0").split(","):
        if not part.strip():
            continue
        match = _RANGE.fullmatch(part.strip())
        if match is None:
            return None
        first = int(match[1])
        last = int(match[2] or first)
        if last < first or last >= SET_MEMBERS:
            return None
        found.update(range(first, last + 1))
    return frozenset(found)


def natural(name: str) -> tuple[str, int, str]:
    """Returns a sort key that puts `cpu10` after `cpu9`."""
    stem = name.rstrip("0123456789")
    digits = name[len(stem) :]
    return stem, int(digits) if 0 < len(digits) < 20 else -1, name

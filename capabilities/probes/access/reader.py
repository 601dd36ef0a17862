"""File access for probes: the `Reader` protocol, its implementations, and parsers for kernel formats."""

import copy
import errno
import os
import re
from typing import Any, Protocol

from ...support.saved_text import encoding_from_bom

MIB = 1024 * 1024
# Maximum size in bytes of a file that a probe reads, so that an endless file cannot fill the memory. The largest real
# files are pci.ids (1.5 MiB) and cpuinfo on 512 CPUs (1 MiB).
READ_BYTES = 8 * MIB
# Exclusive upper bound for the CPU or NUMA node numbers in a range list such as `0-3,8`. Kernels support at most 8192
# CPUs, so a list that reaches this bound is invalid.
RANGE_LIST_NUMBER_LIMIT = 65536
# Maximum length of a range list such as `0-3,8`. A list of every second CPU number below 65536 still fits.
MAX_RANGE_LIST_CHARACTERS = 256 * 1024

_INTEGER = re.compile(r"[+-]?[0-9]{1,20}", re.ASCII)
_RANGE = re.compile(r"([0-9]{1,7})(?:-([0-9]{1,7}))?", re.ASCII)


class Reader(Protocol):
    """Read-only access to the file system, for probes. All methods except `exists` may raise OSError."""

    def read_text(self, path: str) -> str: ...

    def listdir(self, path: str) -> list[str]: ...

    def readlink(self, path: str) -> str: ...

    def exists(self, path: str) -> bool: ...


class SystemReader:
    """Reads the real file system. Files are opened without blocking, so a FIFO without a writer reads as empty."""

    def read_text(self, path: str) -> str:
        """Returns the file's content. Raises OSError with EFBIG if the file is larger than the size limit."""
        content = bytearray()
        handle = os.open(path, os.O_RDONLY | getattr(os, "O_CLOEXEC", 0) | getattr(os, "O_NONBLOCK", 0))
        try:
            while part := os.read(handle, 65536):
                content += part
                if len(content) > READ_BYTES:
                    raise OSError(errno.EFBIG, f"the file is larger than the limit of {READ_BYTES} bytes", path)
        finally:
            os.close(handle)
        return content.decode(encoding_from_bom(content), "replace")

    def listdir(self, path: str) -> list[str]:
        return os.listdir(path)  # noqa: PTH208 - avoids `Path` objects, since a detection reads thousands of paths

    def readlink(self, path: str) -> str:
        return os.readlink(path)  # noqa: PTH115 - a `Reader` works with strings, not `Path` objects

    def exists(self, path: str) -> bool:
        return os.path.exists(path)  # noqa: PTH110 - a `Reader` works with strings, not `Path` objects


class CachedReader:
    """A `Reader` that caches results and errors for one detection, so a file that several probes need is read once.

    Threads may share it; in the worst case two of them read the same file.
    """

    def __init__(self, reader: Reader) -> None:
        self._reader = reader
        self._results: dict[tuple[str, str], Any] = {}

    def read_text(self, path: str) -> str:
        return self._call_cached("read_text", path)

    def listdir(self, path: str) -> list[str]:
        return self._call_cached("listdir", path)

    def readlink(self, path: str) -> str:
        return self._call_cached("readlink", path)

    def exists(self, path: str) -> bool:
        return self._call_cached("exists", path)

    def _call_cached(self, method: str, path: str) -> Any:
        # Store and raise copies of errors, because an error's traceback would keep this cache in a reference cycle.
        # Clear the stored copy's traceback explicitly, because the library tblib, which Dask activates, makes copies
        # keep their tracebacks.
        if (method, path) not in self._results:
            try:
                self._results[method, path] = getattr(self._reader, method)(path)
            except OSError as error:
                self._results[method, path] = copy.copy(error).with_traceback(None)
        result = self._results[method, path]
        if isinstance(result, OSError):
            raise copy.copy(result)
        return result


def describe_error(error: BaseException) -> str:
    """Formats an error for a warning, with the name of its errno if it has one: `EACCES: Permission denied`."""
    if isinstance(error, OSError) and error.errno is not None:
        return f"{errno.errorcode.get(error.errno, error.errno)}: {os.strerror(error.errno)}"
    return f"{type(error).__name__}: {error}"


def first_lines(text: str, limit: int) -> list[str]:
    """Returns the first `limit` lines of the text. As in the kernel, only a line feed ends a line."""
    return text.split("\n", limit)[:limit]


def parse_int(text: str) -> int | None:
    """Parses a decimal integer of at most 20 ASCII digits, with an optional sign. Returns None for any other text."""
    text = text.strip()
    return int(text) if _INTEGER.fullmatch(text) else None


def parse_range_list(text: str) -> frozenset[int] | None:
    """Parses a kernel range list such as `0-3,8` into a set of numbers.

    Returns None if the list is invalid or too large.
    """
    numbers: set[int] = set()
    if len(text) > MAX_RANGE_LIST_CHARACTERS:
        return None
    for part in text.strip(" \t\r\n\0").split(","):
        if not part.strip():
            continue
        match = _RANGE.fullmatch(part.strip())
        if match is None:
            return None
        first = int(match[1])
        last = int(match[2] or first)
        if last < first or last >= RANGE_LIST_NUMBER_LIMIT:
            return None
        numbers.update(range(first, last + 1))
    return frozenset(numbers)


def natural_sort_key(name: str) -> tuple[str, int, str]:
    """Returns a sort key that puts `cpu10` after `cpu9`."""
    stem = name.rstrip("0123456789")
    digits = name[len(stem) :]
    return stem, int(digits) if 0 < len(digits) < 20 else -1, name

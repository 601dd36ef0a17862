"""`ProbeRun`, the one argument of every probe function: it reads the machine, and collects the findings.

`survey` and `gpu_check` start their probes with `run_probes`. Never read the `ProbeRun` of a probe that has missed its
deadline: its thread may still write it.
"""

import errno
from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Self, TypeAlias, TypeVar

import attrs

from .findings import Findings, cleaned
from .machine import Facades, system_facades
from .reader import CachedReader, Reader, SystemReader, integer, members, natural, reason
from .timed_calls import JobOutcome, Work, run_all

# Limit of entries that are used from one directory, ample for /proc of a busy server. It bounds the time of a probe.
LIST_ENTRIES = 65536
# Errors that mean that a file, device or process does not exist. They cause no warning.
ABSENT = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ENODEV, errno.ENXIO, errno.ESRCH})
# Errors that sysfs attributes give on healthy machines: the device sleeps, is unplugged, or lacks the attribute.
NOT_FOR_THIS_DEVICE = frozenset({errno.EINVAL, errno.ENODATA, errno.EOPNOTSUPP, errno.EAGAIN})
# Every errno, for files of other processes, which can end or deny access at any time.
ANY_ERROR = range(1, 256)

Answer = TypeVar("Answer")
ProbeFunction: TypeAlias = Callable[["ProbeRun"], None]


@attrs.define
class ProbeRun(Findings):
    """One run of a probe: its access to the machine, and its findings so far.

    Reading a file never raises. A missing file gives None; other errors also add a warning. The `quiet` argument of a
    method lists more errno values that add no warning.
    """

    reader: Reader
    facades: Facades

    def run(self, function: ProbeFunction) -> Self:
        """Runs a probe function, and returns its findings."""
        function(self)
        return self

    @property
    def on_linux(self) -> bool:
        """True if the system has /proc and /sys. Other systems are asked through `facades.other_system`."""
        return self.facades.uname().sysname in ("Linux", "")

    def text(self, path: str, *, quiet: Collection[int] = ()) -> str | None:
        return self._read(self.reader.read_text, path, quiet)

    def line(self, path: str, *, quiet: Collection[int] = ()) -> str | None:
        """Returns the content of a one-line file without surrounding whitespace; None if empty or unreadable."""
        text = self.text(path, quiet=quiet)
        return (text.strip(" \t\r\n\0") or None) if text is not None else None

    def attribute(self, path: str) -> str | None:
        """Returns the `line` of a device's attribute in sysfs; None, without a warning, if it is unavailable now."""
        return self.line(path, quiet=NOT_FOR_THIS_DEVICE)

    def integer_attribute(self, path: str) -> int | None:
        """Returns an `attribute` that is a decimal number."""
        return self.integer(path, quiet=NOT_FOR_THIS_DEVICE)

    def integer(self, path: str, *, quiet: Collection[int] = ()) -> int | None:
        """Returns the decimal number in a file. Other content gives a warning."""
        line = self.line(path, quiet=quiet)
        if line is None:
            return None
        number = integer(line)
        if number is None:
            self.warn(path, f"expected a number, got {cleaned(line[:40])!r}")
        return number

    def members(self, path: str) -> frozenset[int] | None:
        """Returns the numbers of a kernel list such as `0-3,8`. An empty file is an empty set."""
        text = self.text(path)
        if text is None:
            return None
        numbers = members(text)
        if numbers is None:
            self.warn(path, f"expected a list of numbers such as 0-3,8, got {cleaned(text.strip()[:40])!r}")
        return numbers

    def listing(self, path: str) -> list[str] | None:
        """Returns the names in a directory, sorted; None when it is absent or cannot be listed."""
        names = self._read(self.reader.listdir, path, ())
        if names is None:
            return None
        if len(names) > LIST_ENTRIES:
            self.warn(path, f"the directory has {len(names)} entries; only {LIST_ENTRIES} are read")
        return sorted(names[:LIST_ENTRIES], key=natural)

    def link(self, path: str, *, quiet: Collection[int] = NOT_FOR_THIS_DEVICE) -> str | None:
        """Returns the target of a symbolic link, as written in it."""
        return self._read(self.reader.readlink, path, quiet)

    def link_name(self, path: str) -> str | None:
        """Returns the last part of a link's target, such as the driver's name of `.../device/driver`."""
        target = self.link(path)
        return (target.rstrip("/").rpartition("/")[2] or None) if target is not None else None

    def exists(self, path: str) -> bool:
        try:
            return self.reader.exists(path)
        except (OSError, ValueError) as error:
            self.warn(path, reason(error))
            return False

    def _read(self, read: Callable[[str], Answer], path: str, quiet: Collection[int]) -> Answer | None:
        try:
            return read(path)
        except OSError as error:
            if error.errno not in ABSENT and error.errno not in quiet:
                self.warn(path, reason(error))
        except ValueError as error:
            self.warn(path, reason(error))
        return None


def run_probes(
    probes: Mapping[str, tuple[ProbeFunction, float]], reader: Reader | None, facades: Facades | None
) -> dict[str, JobOutcome[ProbeRun]]:
    """Runs probe functions in parallel, each with its time limit in seconds. By default they read the real machine."""
    files, machine = CachedReader(reader or SystemReader()), facades or system_facades()
    works = {
        name: Work(partial(ProbeRun(name, files, machine).run, function), seconds)
        for name, (function, seconds) in probes.items()
    }
    return run_all(works)


def findings_of(name: str, outcome: JobOutcome[ProbeRun]) -> Findings:
    """Returns what a probe found, or a warning if it failed."""
    if outcome.answer is not None:
        return outcome.answer
    nothing = Findings(name)
    nothing.warn("probe", outcome.problem)
    return nothing

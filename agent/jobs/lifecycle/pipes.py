"""`OutputPipeGuard`: keeps a saving program alive when SIGTERM has ended the reader of its output. Linux only.

In `train | tee log`, the trainer would die of SIGPIPE at its next line. Sparing the reader is no solution: in
`dump | upload`, the reader would take the cut input for the whole. So the keeper opens the pipe too, through /proc.
It reads nothing while one of the job's readers lives, because a reader that handles SIGTERM must get every line.
"""

from __future__ import annotations

import contextlib
import os
import stat
import threading
import time
from collections.abc import Collection, Iterable

from ...errors import TryAgain
from ..system.events import start_daemon_thread

_STDOUT, _STDERR = 1, 2
# Seconds between two looks at a pipe's readers. The writer waits that long at most, and only if the pipe is full.
_LOOK_SECONDS = 0.05
# Limit in seconds for copying the last lines. The job's own standard error may be a full pipe.
_FLUSH_SECONDS = 1.0


class OutputPipeGuard:
    """Copies what is written as standard error to the job's own. Drops standard output, which may be bulk data."""

    def __init__(self) -> None:
        self._threads: list[threading.Thread] = []

    def hold_open(self, pids: Iterable[int], writers: Collection[int]) -> None:
        """Opens each pipe from a writer's standard output or error to a process in `pids`. Call it before SIGTERM."""
        errors = _pipes_at_descriptor(_STDERR, writers)
        pipes = _pipes_at_descriptor(_STDOUT, writers) | errors
        if not pipes:
            return
        inputs = {pid: _files_read_by(pid) for pid in pids}
        for name, path in pipes.items():
            if readers := [pid for pid in inputs if name in inputs[pid]]:
                with contextlib.suppress(OSError):  # the writer has exited
                    self._drain_after_readers_exit(os.open(path, os.O_RDONLY), name, readers, is_logged=name in errors)

    def flush(self) -> None:
        """Waits for the last lines, after all writers have exited."""
        deadline = time.monotonic() + _FLUSH_SECONDS
        for thread in self._threads:
            thread.join(deadline - time.monotonic())

    def _drain_after_readers_exit(self, pipe: int, name: str, readers: list[int], *, is_logged: bool) -> None:
        def read() -> None:
            while any(name in _files_read_by(pid) for pid in readers):
                time.sleep(_LOOK_SECONDS)
            while data := os.read(pipe, 1 << 16):
                if is_logged:
                    _write_to_stderr(data)

        with contextlib.suppress(TryAgain):  # without a thread, the writer still has the pipe's buffer
            self._threads.append(start_daemon_thread(read))


def _write_to_stderr(data: bytes) -> None:
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(_STDERR, data) :]


def _pipes_at_descriptor(descriptor: int, pids: Iterable[int]) -> dict[str, str]:
    """Returns the name of each pipe that one of the processes has as this descriptor, with its path in /proc."""
    pipes: dict[str, str] = {}
    for pid in pids:
        path = f"/proc/{pid}/fd/{descriptor}"
        with contextlib.suppress(OSError):
            if (name := os.readlink(path)).startswith("pipe:"):
                pipes[name] = path
    return pipes


def _files_read_by(pid: int) -> set[str]:
    """Returns the names of the files that a process has open for reading, which the mode of each link tells."""
    names: set[str] = set()
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as links:
        for link in links:
            with contextlib.suppress(OSError):
                if os.lstat(link).st_mode & stat.S_IRUSR:
                    names.add(os.readlink(link))
    return names

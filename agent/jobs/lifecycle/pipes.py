"""Keeps a program alive while it saves its work, after SIGTERM has killed the reader of its output. Linux only.

In `train | tee log`, SIGTERM kills `tee`, and the trainer would die of SIGPIPE when it next prints. Postponing the
reader's SIGTERM is no solution: in `dump | upload`, the reader would mistake the truncated input for the complete one.
So this process also opens the pipe, through /proc. It reads nothing while one of the job's own readers is alive,
because a reader that handles SIGTERM must get every line.
"""

from __future__ import annotations

import contextlib
import os
import stat
import time
from collections.abc import Collection, Iterable

from ....capabilities.support.timed_waits import JoinableThread
from ...errors import TryAgain
from ..system.events import start_daemon_thread

_STDOUT = 1
_STDERR = 2
# Seconds between two checks whether a pipe's readers have exited. A writer blocks at most this long, on a full pipe.
_POLL_SECONDS = 0.05
# Timeout in seconds for copying a job's last output lines. The copy can block if the job's stderr is a full pipe.
_FLUSH_SECONDS = 1.0


class OutputPipeGuard:
    """Takes over reading the pipes between a job's processes when their readers exit, so that writers get no SIGPIPE.

    Data from a writer's standard error is copied to the job's standard error. Standard output is discarded, because it
    may be bulk data.
    """

    def __init__(self) -> None:
        self._threads: list[JoinableThread] = []

    def keep_output_pipes_open(self, pids: Iterable[int], writers: Collection[int]) -> None:
        """Keeps the `writers` from dying of SIGPIPE when the processes that read their output exit.

        It opens each pipe that leads from a writer's stdout or stderr to a process in `pids`. Call it before sending
        SIGTERM.
        """
        stderr_pipes = _find_pipes_at_file_descriptor(_STDERR, writers)
        pipes = _find_pipes_at_file_descriptor(_STDOUT, writers) | stderr_pipes
        if not pipes:
            return
        files_read_by_pid = {pid: _files_read_by(pid) for pid in pids}
        for name, path in pipes.items():
            if readers := [pid for pid in files_read_by_pid if name in files_read_by_pid[pid]]:
                with contextlib.suppress(OSError):  # opening the pipe fails if the writer has exited
                    self._drain_after_readers_exit(
                        os.open(path, os.O_RDONLY), name, readers, is_logged=name in stderr_pipes
                    )

    def flush(self) -> None:
        """Waits briefly until the remaining output has been copied. Call it after all writers have exited."""
        deadline = time.monotonic() + _FLUSH_SECONDS
        for thread in self._threads:
            thread.join_within(deadline - time.monotonic())

    def _drain_after_readers_exit(self, pipe_fd: int, pipe_name: str, readers: list[int], *, is_logged: bool) -> None:
        """Starts a thread that waits for the pipe's readers to exit, and then reads the pipe to its end.

        With `is_logged` the data is copied to this process's standard error. Otherwise it is discarded.
        """

        def wait_and_drain() -> None:
            while any(pipe_name in _files_read_by(pid) for pid in readers):
                time.sleep(_POLL_SECONDS)
            while data := os.read(pipe_fd, 1 << 16):
                if is_logged:
                    _write_to_stderr(data)

        # If no thread can be started, the pipe stays open, so the writer can still fill the pipe's buffer.
        with contextlib.suppress(TryAgain):
            self._threads.append(start_daemon_thread(wait_and_drain))


def _write_to_stderr(data: bytes) -> None:
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(_STDERR, data) :]


def _find_pipes_at_file_descriptor(descriptor: int, pids: Iterable[int]) -> dict[str, str]:
    """Returns the pipes that the processes have open as `descriptor`, as a map from "pipe:[INODE]" to a /proc path."""
    pipes: dict[str, str] = {}
    for pid in pids:
        path = f"/proc/{pid}/fd/{descriptor}"
        with contextlib.suppress(OSError):
            if (name := os.readlink(path)).startswith("pipe:"):
                pipes[name] = path
    return pipes


def _files_read_by(pid: int) -> set[str]:
    """Returns the files that a process has open for reading, as shown by the modes of its links in /proc/PID/fd."""
    names: set[str] = set()
    with contextlib.suppress(OSError), os.scandir(f"/proc/{pid}/fd") as links:
        for link in links:
            with contextlib.suppress(OSError):
                if os.lstat(link).st_mode & stat.S_IRUSR:
                    names.add(os.readlink(link))
    return names

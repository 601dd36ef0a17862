"""`StartLock`: lets a worker that is waiting for a claim start only while its supervisor lives and still wants it.

`submit` and `create_actor` find the lock in the context variable `CURRENT_START_LOCK`.

A job queue is another process, and outlives the supervisor. So for a job the supervisor locks a file. The kernel drops
that lock even after SIGKILL or a reboot. It is a POSIX lock, because a forked child would inherit a lock of `flock`.

A note in that file tells the supervisor which claim the job has. The queue writes the note before it asks for the
claim, and so before any worker can be listed with that claim. The note is one line: the claim's id, a space, and the
name that the job publishes, if any. Each new request overwrites the line. The file stays empty for an array or a group,
which have several claims, and with a queue before release 0.14.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from _thread import allocate_lock
from collections.abc import Callable, Generator
from contextvars import ContextVar

from ....errors import StateUnusable

# Maximum bytes that are read from a lock file. The claim id and the worker's name in it are much shorter.
_NOTE_BYTES = 1024


class StartLock:
    """Held by a supervisor while it wants one worker to start. Releasing it cancels a start that has no claim yet.

    Any thread may call the methods. The starting code sets two fields for the supervisor to read. `requirement`: what
    the worker needs of a node beyond what the supervisor asked for, such as its runtime. `has_published`: the worker
    became ready.
    """

    def __init__(self) -> None:
        self.requirement: str = ""
        self.has_published: bool = False
        self.is_released: bool = False
        self._lock = allocate_lock()
        self._at_release: list[Callable[[], object]] = []
        self._files: list[int] = []
        """The descriptor of each locked file. Closing any other descriptor of that file would drop the POSIX lock."""
        self._final_notes: dict[str, str] = {}
        """The claim ids and names that the lock files held at the release.

        A job that has its claim by then keeps running.
        """

    def release(self) -> None:
        with self._lock:
            self.is_released = True
            while self._at_release:
                self._at_release.pop()()

    def _add(self, callback: Callable[[], object]) -> None:
        with self._lock:
            self._at_release.append(callback)
        if self.is_released:
            self.release()

    @contextlib.contextmanager
    def interrupting(self, interrupt: Callable[[], object]) -> Generator[None]:
        """Calls `interrupt` if the lock is released before the end of the block."""
        self._add(interrupt)
        try:
            yield
        finally:
            with self._lock, contextlib.suppress(ValueError):
                self._at_release.remove(interrupt)

    def lock_file(self, directory: str) -> bytes:
        """Creates a file that stays locked until `release`, and returns its path. Raises StateUnusable."""
        path = os.path.join(directory, f"tie-{os.urandom(8).hex()}")

        def remove() -> None:
            with contextlib.suppress(OSError):
                os.unlink(path)
            with contextlib.suppress(OSError):
                fcntl.lockf(descriptor, fcntl.LOCK_UN)
            # Once the file is unlocked, the job queue accepts no further claim for the job, so the file's content is
            # final.
            self._final_notes |= _read_note(descriptor)
            self._files.remove(descriptor)
            with contextlib.suppress(OSError):
                os.close(descriptor)

        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o600)
            fcntl.lockf(descriptor, fcntl.LOCK_EX)
        except OSError as error:
            raise StateUnusable(directory, f"{error.strerror}", error.errno) from None
        with self._lock:
            self._files.append(descriptor)
        self._add(remove)
        return os.fsencode(path)

    def job_claims(self) -> dict[str, str]:
        """Returns the ids of the claims that the start's jobs have or wait for, each with its published name."""
        with self._lock:
            notes = dict(self._final_notes)
            for descriptor in self._files:
                notes |= _read_note(descriptor)
            return notes


CURRENT_START_LOCK: ContextVar[StartLock | None] = ContextVar("start_lock", default=None)


def is_released(path: bytes) -> bool:
    """Returns True if the supervisor no longer locks this file, and removes the file in that case."""
    try:
        with open(path, "rb") as file:
            fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        os.unlink(path)
    except OSError as error:
        # A missing file means released. Any other error means that the lock is held, or the disk is unavailable for
        # now.
        return isinstance(error, FileNotFoundError)
    return True


def write_note(path: bytes, claim_id: str, publishes: str) -> None:
    """Writes the id of the job's next claim into the lock file, for the supervisor to read.

    Errors are ignored, because the supervisor can guess the claim without this note.
    """
    try:
        # Mode "r+b" neither recreates a file that the supervisor has removed, nor empties the file before the write.
        with open(path, "r+b") as file:
            file.write(f"{claim_id} {publishes}\n".encode())
    except OSError:
        with contextlib.suppress(OSError):
            os.truncate(path, 0)  # erase the previous note, which names a claim that the job no longer asks for


def _read_note(descriptor: int) -> dict[str, str]:
    try:
        text = os.pread(descriptor, _NOTE_BYTES, 0).decode(errors="replace")
    except OSError:
        return {}
    line, newline, _ = text.partition("\n")
    if not newline:
        return {}
    claim_id, _, publishes = line.partition(" ")
    return {claim_id: publishes}

"""The state directory: what a node must remember after a restart. Each file is written atomically.

There is one JSON file for each name (`identity`, `peers`, `labels`, `schedule`, `keys` ...): `{"sum": hex, "value":
...}`. A file that cannot be parsed, or with a wrong sum, is renamed to `NAME.damaged` and reported. The node starts
without it.

Protection against other users: the directory must belong to root or this user, links in it are not followed, and files
are private regardless of the umask. Otherwise a user who creates the directory first could place links there, through
which root would write. With umask 0, which some container runtimes set, anybody could change the identity of the node.
Each operation opens the directory again (`safe_open`) and uses its descriptor. So a disk can be mounted at that path
later, and nobody can replace the path during the operation.

`daemon/parts` opens it for all parts that store something.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import hashlib
import json
import os
import stat
import threading
from collections import Counter
from collections.abc import Callable, Generator
from pathlib import Path
from typing import Any, TypeVar

import trio

from ....capabilities.values.errors import ValueRefused
from ... import forks
from ...errors import StateInUse, StateUnusable
from ...log import Log
from .change_log import ChangeLog, LoggedChanges, change_log_file_name, parse_changes
from .file_access import FILE_MODE, UntrustedFile, open_lock, open_trusted_file, to_state_error, write_json_atomically
from .safe_open import is_trusted_file, open_directory
from .threads import write_in_thread

log: Log = Log("shoal.agent")

# Seconds between two retries of the writes that the disk refused.
RETRY_SECONDS = 5.0
# The warnings which say that something stored is gone.
DATA_LOSS_EVENTS = ("state.damaged", "state.changes_lost")
_DIRECTORY_MODE = 0o750
_WRITABLE_BY_OTHERS = 0o022
_OTHERS = 0o077
# Bytes of a test write: more than the usual files of a node.
_TRIAL_BYTES = 16 * 1024
_TRIAL = "trial"

_Value = TypeVar("_Value")


class StateDirectory:
    """One agent's state directory, locked until `close`.

    `warnings`: damaged or replaced files, as `(event, fields)` for the log. `write_errors`: why the last write of a
    name failed. The agent also starts when the disk is full or read-only; `retry_queued_writes` writes the queued
    values later. `save`, `queue_for_retry` and `retry_queued_writes` may wait for the disk, and may be called in any
    thread (see `write_in_thread`).

    Raises:
        StateInUse: another agent uses this directory.
        NoPermission: this user may not use the directory.
        StateUnusable: the directory cannot be created or locked, and waiting cannot help.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.warnings: list[tuple[str, dict[str, str]]] = []
        self.write_errors: dict[str, str] = {}
        self.exposed_names: set[str] = set()
        """Names of the files that other users could access until `load` corrected the mode."""
        self.write_counts: Counter[bool] = Counter[bool]()
        """The numbers of successful and of failed writes, for a metric. A race of two threads may lose one."""
        self._queued: dict[str, Any] = {}
        self._absent: set[str] = set()
        """Names that did not exist at the start.

        If one of these files appears later, it came with another file system, and is not replaced.
        """
        self._logs: dict[str, ChangeLog] = {}
        self._lock: int | None = None
        self._file_locks: dict[str, threading.RLock] = {}
        """A lock for each name, held during its write. With only one, a label's flush would delay every claim.

        A host program's signal handler may begin a write in the middle of another. So the locks are re-entrant, and the
        usual write takes no lock that other names share.
        """
        self._creating = threading.RLock()
        """Held while a write creates and locks the directory, which the disk may have refused at the start."""
        try:
            self._create_and_lock()
        except OSError as error:
            unusable = to_state_error(path, error)
            if not unusable.is_temporary:
                raise unusable from error
            self.write_errors["lock"] = error.strerror or str(error)

    def _create_and_lock(self) -> None:
        """Creates and locks the directory, unless this is done already.

        Raises:
            OSError: the disk refused, or this user has no permission.
            StateInUse: another agent uses it.
        """
        if self._lock is not None:
            return
        with _opened_directory(self.path, _DIRECTORY_MODE) as dir_fd:
            self._restrict_directory(dir_fd)
            lock = open_lock(self.path, dir_fd)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            if not os.access(self.path, os.W_OK | os.X_OK, effective_ids=True) and not _is_read_only(self.path):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        except BlockingIOError as error:
            os.close(lock)
            raise StateInUse(str(self.path)) from error
        except OSError:
            os.close(lock)
            raise
        self._lock = forks.close_fd_in_children(lock)

    def load(self, name: str) -> Any | None:
        """Returns the value stored as `name`; None when there is none, or it is damaged.

        Raises:
            NoPermission, StateUnusable: the file cannot be read.
        """
        file = self.file_path(name)
        try:
            content = self._read(file)
        except FileNotFoundError:
            self._absent.add(name)
            return None
        except UntrustedFile as planted:
            self.quarantine_file(name, str(planted))
            return None
        except OSError as error:
            raise to_state_error(file, error) from error
        try:
            document = json.loads(content)
            if document["sum"] == _checksum(document["value"]):
                if name in self.exposed_names:
                    # If the mode cannot be corrected, writing a new file corrects it.
                    self.queue_for_retry(name, document["value"])
                return document["value"]
            why = "the checksum does not match"
        except (ValueError, KeyError, TypeError, RecursionError) as error:
            why = f"{type(error).__name__}: {error}"
        self.quarantine_file(name, why)
        return None

    def file_path(self, name: str) -> Path:
        return self.path / f"{name}.json"

    def has_file(self, name: str) -> bool:
        """Returns True if this file exists and belongs to this user or root. Does not read it. Raises OSError."""
        try:
            with _opened_directory(self.path) as dir_fd:
                return is_trusted_file(os.stat(f"{name}.json", dir_fd=dir_fd, follow_symlinks=False))
        except FileNotFoundError:
            return False

    def quarantine_file(self, name: str, why: str) -> None:
        """Renames a stored file, so that people can examine it and `save` does not overwrite it. Adds a warning."""
        file = self.file_path(name)
        aside = file.with_suffix(".damaged")
        with contextlib.suppress(OSError), _opened_directory(self.path) as dir_fd:
            os.replace(file.name, aside.name, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
        self.warnings.append(("state.damaged", {"file": str(file), "set_aside": str(aside), "why": why}))

    def save(self, name: str, value: Any, is_synced: bool = True) -> None:  # noqa: FBT001, FBT002 - called through a thread
        """Stores a value. On return it is on disk; after a crash the file has either the old or the new value.

        Only the agent's user can read or write the file. Without `is_synced`, the value outlives the agent, but maybe
        not a loss of power.

        Raises:
            StateUnusable: the disk refused.
        """
        with self._file_lock(name):
            try:
                if self._lock is None:
                    with self._creating:
                        self._create_and_lock()
                with _opened_directory(self.path) as dir_fd:
                    write_json_atomically(dir_fd, name, {"sum": _checksum(value), "value": value}, is_synced=is_synced)
            except StateInUse as error:
                raise self._record_write_failure(name, error.message) from error
            except OSError as error:
                raise self._record_write_failure(name, error.strerror or str(error), error.errno) from error
            self.write_counts[True] += 1
            for done in (name, "lock"):
                self.write_errors.pop(done, None)
            self._queued.pop(name, None)
            self._absent.discard(name)

    def save_or_queue(self, name: str, value: Any) -> None:
        """Stores a value, or queues it for `retry_queued_writes` if the disk refuses."""
        try:
            self.save(name, value)
        except StateUnusable:
            self.queue_for_retry(name, value)

    def _file_lock(self, name: str) -> threading.RLock:
        return self._file_locks.setdefault(name, threading.RLock())  # atomic, so all threads get the same lock

    def open_change_log(self, name: str, token: str) -> None:
        """Starts an empty `ChangeLog` for the value that was just saved with this token, if the disk allows it."""
        self.close_change_log(name)
        with contextlib.suppress(OSError), _opened_directory(self.path) as dir_fd:
            self._logs[name] = ChangeLog(dir_fd, name, token)

    def append_change(self, name: str, value: Any) -> bool:
        """Returns True if the change now outlives the agent. Otherwise the caller must `save` the whole value."""
        if name in self._logs and self._logs[name].append(value):
            self.write_counts[True] += 1
            return True
        self.close_change_log(name)
        return False

    def close_change_log(self, name: str) -> None:
        if name in self._logs:
            self._logs.pop(name).close()

    def load_changes(self, name: str, token: str) -> LoggedChanges:
        """Returns the changes to the value that was saved with this token. Adds a warning if some may be lost."""
        file = self.path / change_log_file_name(name)
        try:
            changes = parse_changes(self._read(file), token)
        except (UntrustedFile, OSError) as error:
            changes = LoggedChanges([], getattr(error, "strerror", None) or str(error))
        if changes.fault:
            self.warnings.append(("state.changes_lost", {"file": str(file), "why": changes.fault}))
        return changes

    def has_file_or_log(self, name: str) -> bool:
        """Returns True if there is a file of this name, or a log of its changes."""
        return os.path.lexists(self.file_path(name)) or os.path.lexists(self.path / change_log_file_name(name))

    def written_at(self, name: str) -> float:
        """Returns the Unix time of the last write to this file or its log of changes; 0 if there is neither."""
        times = [0.0]
        for file in (self.file_path(name), self.path / change_log_file_name(name)):
            with contextlib.suppress(OSError):
                times.append(os.lstat(file).st_mtime)
        return max(times)

    def warn_if_log_is_orphaned(self, name: str) -> None:
        """Adds a warning if there is a log of changes without the file that they apply to."""
        if self.has_file_or_log(name) and not os.path.lexists(self.file_path(name)):
            fields = {"file": str(self.path / change_log_file_name(name)), "why": f"{name}.json is missing"}
            self.warnings.append(("state.changes_lost", fields))

    def _record_write_failure(self, name: str, why: str, number: int | None = None) -> StateUnusable:
        """Records a failed write, and returns the error to raise. `number`: its errno."""
        self.write_counts[False] += 1
        self.write_errors[name] = why
        return StateUnusable(str(self.file_path(name)), why, number)

    def queue_for_retry(self, name: str, value: Any) -> None:
        """Queues a value for the next `retry_queued_writes` to write. A later value with the same name replaces it."""
        with self._file_lock(name):
            self._queued[name] = value

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Calls `retry_queued_writes` every `RETRY_SECONDS`. Logs when a write error appears, changes or ends."""
        logged = self.write_error
        while True:
            await trio.sleep(RETRY_SECONDS)
            if self._queued or self.write_errors:  # a thread wakes the idle agent three times
                await write_in_thread(self.retry_queued_writes)
            if self.write_error != logged:
                logged = self.write_error
                if logged:
                    log.warning("state.unwritten", what=logged)
                else:
                    log.info("state.written", path=str(self.path))

    def retry_queued_writes(self) -> None:
        """Writes the values that `queue_for_retry` has queued.

        A failed `save` without `queue_for_retry` leaves nothing to write. In that case a test write shows whether the
        disk works again, and clears `write_errors`.
        """
        for name in self._queued.copy():
            self._retry_write(name)
        failed_before = self.write_errors.copy()
        if not failed_before or self._queued or self.probe_write_error():
            return
        for name in failed_before:
            with self._file_lock(name):
                if name not in self._queued:  # or else a write has failed since the test write
                    self.write_errors.pop(name, None)

    def _retry_write(self, name: str) -> None:
        """Writes one value, unless a newer one was written, or the file appeared with a disk that was mounted later."""
        file = self.file_path(name)
        with self._file_lock(name), contextlib.suppress(StateUnusable):
            if name in self._queued and name in self._absent and file.exists():
                # The right state of this node is on that disk. The next start uses it.
                del self._queued[name]
                self.write_errors.pop(name, None)
                self.warnings.append(("state.mounted_late", {"file": str(file)}))
            elif name in self._queued:
                self.save(name, self._queued[name])

    def probe_write_error(self) -> str:
        """Writes and removes a test file. Returns why that failed, or ""."""
        with self._file_lock(_TRIAL):
            with contextlib.suppress(StateUnusable, OSError):
                self.save(_TRIAL, "0" * _TRIAL_BYTES)
                with _opened_directory(self.path) as dir_fd:
                    os.unlink(f"{_TRIAL}.json", dir_fd=dir_fd)
            return self.write_errors.pop(_TRIAL, "")

    @property
    def write_error(self) -> str:
        """A status line that names the files whose last write failed, and the reason; "" if no write failed."""
        failed = dict(self.write_errors)  # another thread may write
        if not failed:
            return ""
        return f"state not written: {', '.join(sorted(failed))}: {next(iter(failed.values()))}"

    def close(self) -> None:
        for name in list(self._logs):
            self.close_change_log(name)
        if self._lock is not None:
            forks.unregister_fd(self._lock)
            os.close(self._lock)

    def _restrict_directory(self, dir_fd: int) -> None:
        """Removes write permission of other users on the directory, with a warning."""
        mode = os.fstat(dir_fd).st_mode
        if mode & _WRITABLE_BY_OTHERS:
            os.fchmod(dir_fd, stat.S_IMODE(mode) & ~_WRITABLE_BY_OTHERS)
            self._warn_of_mode(self.path, mode)

    def _read(self, file: Path) -> bytes:
        """Returns the content of a file. Removes permissions of others, with a warning if they could write.

        The first release let others read its files. Only the keys are secret, and their store has its own warning.
        """
        with _opened_directory(self.path) as dir_fd:
            handle = open_trusted_file(file.name, dir_fd)
        with os.fdopen(handle, "rb") as content:
            mode = os.fstat(handle).st_mode
            if mode & _OTHERS:
                self.exposed_names.add(file.stem)
                if mode & _WRITABLE_BY_OTHERS:
                    self._warn_of_mode(file, mode)
                with contextlib.suppress(OSError):  # a file of root, or a read-only disk: see `load`
                    os.fchmod(handle, FILE_MODE)
            return content.read()

    def _warn_of_mode(self, path: Path, mode: int) -> None:
        fields = {"path": str(path), "was": f"{stat.S_IMODE(mode):04o}"}
        self.warnings.append(("state.permissions_fixed", fields))


def load_checked(state: StateDirectory | None, name: str, decode: Callable[[Any], _Value]) -> _Value | None:
    """Returns the decoded value of `name`, or None. If `decode` refuses it, the file is set aside with that reason.

    A file with a valid checksum but a wrong structure comes from another version, and must not prevent the start. So
    TypeError, LookupError and similar errors of `decode` also count as refusals.
    """
    if state is None or (value := state.load(name)) is None:
        return None
    try:
        return decode(value)
    except (ValueRefused, ValueError, LookupError, TypeError, AttributeError, OverflowError) as error:
        state.quarantine_file(
            name, str(error) if isinstance(error, ValueRefused) else f"{type(error).__name__}: {error}"
        )
        return None


@contextlib.contextmanager
def _opened_directory(path: Path, mode: int | None = None) -> Generator[int]:
    """Opens the directory for one operation."""
    handle = open_directory(path, mode)
    try:
        yield handle
    finally:
        os.close(handle)


def _is_read_only(path: Path) -> bool:
    return bool(os.statvfs(path).f_flag & os.ST_RDONLY)


def _checksum(value: Any) -> str:
    canonical = json.dumps(value, sort_keys=True, separators=(",", ":")).encode()
    return hashlib.blake2b(canonical, digest_size=8).hexdigest()

"""The SQLite file of a queue: its format, and what happens when it is damaged or cannot be written."""

from __future__ import annotations

import contextlib
import os
import sqlite3
import time

from ...errors import Refused, TryAgain
from ..detached.places import sync_directory
from .files import DAMAGED, STORE

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Generator

FORMAT = 1
STORED_STATES = ("waiting", "starting", "running", "done", "failed", "timeout", "cancelled", "lost")
UNFINISHED = "waiting + starting + running"
# A job's row counts its tasks by state, so that nothing but a listing of tasks reads them all. Its definition has a
# table of its own, because SQLite writes a whole row at each change. `needs` has the dependencies that are not met yet.
_SCHEMA = f"""
CREATE TABLE queue (id TEXT NOT NULL);
CREATE TABLE jobs (
    id INTEGER PRIMARY KEY AUTOINCREMENT, token TEXT NOT NULL UNIQUE, name TEXT NOT NULL, note TEXT NOT NULL,
    kind TEXT NOT NULL, is_array INTEGER NOT NULL, max_running INTEGER NOT NULL, submitted_at REAL NOT NULL,
    ended_at REAL, {", ".join(f"{state} INTEGER NOT NULL DEFAULT 0" for state in STORED_STATES)});
CREATE INDEX unfinished ON jobs (id) WHERE {UNFINISHED} > 0;
CREATE TABLE definitions (job INTEGER PRIMARY KEY REFERENCES jobs ON DELETE CASCADE, batch BLOB NOT NULL);
CREATE TABLE needs (
    job INTEGER NOT NULL REFERENCES jobs ON DELETE CASCADE, needed INTEGER NOT NULL, task INTEGER,
    must_succeed INTEGER NOT NULL);
CREATE INDEX needs_of ON needs (job);
CREATE INDEX needed_by ON needs (needed);
CREATE TABLE tasks (
    job INTEGER NOT NULL REFERENCES jobs ON DELETE CASCADE, number INTEGER NOT NULL, line BLOB,
    state TEXT NOT NULL DEFAULT 'waiting', attempt INTEGER NOT NULL DEFAULT 0, retried INTEGER NOT NULL DEFAULT 0,
    claim_id TEXT, exit_code INTEGER, reason TEXT NOT NULL DEFAULT '', ended_at REAL, run BLOB,
    PRIMARY KEY (job, number)) WITHOUT ROWID;
CREATE INDEX by_state ON tasks (job, state, number);
CREATE TABLE attempts (claim_id TEXT PRIMARY KEY, attempt BLOB NOT NULL) WITHOUT ROWID;
CREATE TRIGGER counted AFTER UPDATE OF state ON tasks WHEN old.state != new.state BEGIN
    UPDATE jobs SET ended_at = max(coalesce(ended_at, 0), coalesce(new.ended_at, 0)),
    {", ".join(f"{s} = {s} + (new.state = '{s}') - (old.state = '{s}')" for s in STORED_STATES)} WHERE id = new.job;
END;
PRAGMA user_version = {FORMAT};
"""  # noqa: S608 - made of constants


class StoreUnwritable(TryAgain):
    """A change was not stored, as on a full disk. The store is as it was."""

    def __init__(self, path: str, error: Exception) -> None:
        super().__init__(
            f"the store of jobs {path} cannot be written: {getattr(error, 'strerror', None) or error}",
            hint="free up space on its disk, and try again",
            retry_ms=5000,
        )


def open_database(directory: str) -> sqlite3.Connection:
    """Opens the store, or makes a new one. A damaged one is renamed first. The caller must hold the queue's lock.

    Raises:
        StoreUnwritable: the disk is full or has failed.
        Refused: a later release has written the store.
    """
    path = os.path.join(directory, STORE)
    try:
        if os.path.exists(path):
            if (database := _open_whole(path)) is not None:
                return database
            _set_aside(directory)
        _create(path)
        return _connect(path)
    except (sqlite3.OperationalError, OSError) as error:
        raise StoreUnwritable(path, error) from None


def _open_whole(path: str) -> sqlite3.Connection | None:
    """Returns None if the store is damaged."""
    with open(path, "rb") as file:
        if not file.read(100).startswith(b"SQLite format 3\0"):  # SQLite would take an empty file for a new store
            return None
    database = sqlite3.connect(path, isolation_level=None)
    try:
        database.execute("PRAGMA locking_mode = EXCLUSIVE")
        if (version := database.execute("PRAGMA user_version").fetchone()[0]) > FORMAT:
            raise Refused(f"the store of jobs {path} has format {version}, of a later release", hint="upgrade shoal")
        if version and database.execute("PRAGMA quick_check(1)").fetchone()[0] == "ok":
            return _prepared(database)
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode & 0xFF not in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB, sqlite3.SQLITE_ERROR):
            raise
    database.close()
    return None


def _set_aside(directory: str) -> None:
    aside = f"{DAMAGED}{time.strftime('%Y%m%d-%H%M%S')}-{os.getpid()}"
    for suffix in ("-wal", ""):
        with contextlib.suppress(FileNotFoundError):
            os.rename(os.path.join(directory, STORE + suffix), os.path.join(directory, aside + suffix))


def _create(path: str) -> None:
    """The file gets its name only when it is whole, so that one without a format is known to be damaged."""
    new = f"{path}.new"
    for leftover in (new, f"{new}-journal", f"{new}-wal", f"{path}-wal"):
        with contextlib.suppress(FileNotFoundError):
            os.unlink(leftover)
    with contextlib.closing(_connect(new)) as database:
        database.executescript(f"BEGIN; {_SCHEMA} INSERT INTO queue VALUES ('{os.urandom(4).hex()}'); COMMIT;")  # noqa: S608
        database.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    os.rename(new, path)
    sync_directory(os.path.dirname(path))


def _connect(path: str) -> sqlite3.Connection:
    return _prepared(sqlite3.connect(path, isolation_level=None))


def _prepared(database: sqlite3.Connection) -> sqlite3.Connection:
    """With an exclusive lock, the write-ahead log needs no shared memory, and so works on NFS."""
    for setting in (
        "locking_mode = EXCLUSIVE", "journal_mode = WAL", "synchronous = FULL", "foreign_keys = ON",
        "temp_store = MEMORY", "journal_size_limit = 4194304",
    ):  # fmt: skip
        database.execute(f"PRAGMA {setting}")
    database.row_factory = sqlite3.Row
    return database


@contextlib.contextmanager
def transaction(database: sqlite3.Connection, path: str) -> Generator[None]:
    """Stores all changes of the block durably, or none. Raises StoreUnwritable."""
    try:
        with database:
            database.execute("BEGIN")
            yield
    except sqlite3.OperationalError as error:
        raise StoreUnwritable(path, error) from None

"""Saves fetched files in the user's folder, and never over a file that the job's attempt has not received."""

from __future__ import annotations

import contextlib
import errno
import fcntl
import filecmp
import itertools
import os
import stat
from collections.abc import Generator, Mapping, Sequence

from ..system import state_dirs
from .block_store import BlockStore
from .blocks import BlockStream, FileEntry
from .paths import is_fetched, name_of


def passes_no_link(root: bytes, name: bytes) -> bool:
    """Returns True if no part of `name` is a link."""
    path = os.path.normpath(os.path.join(os.path.realpath(root), name))
    return os.path.realpath(path) == path


class ResultSaver:
    """Saves the results of one copy of a job in `root`.

    `received` has the files that the copy was sent, by their names in the job. Each entry has its name in `root`. A
    result that cannot have its own name gets `tag` appended. `key` is unique to the copy.
    """

    def __init__(
        self, root: bytes, wanted: Sequence[bytes], received: Mapping[bytes, FileEntry], key: str, tag: str
    ) -> None:
        self._root = root
        self._wanted = wanted
        self._received = received
        self._suffix = f".shoal-{tag}".encode()
        # A repeated fetch uses the same name, and so removes what a crash has left.
        self._temporary_name = f".shoal-{key}.part".encode()
        self._folders: set[bytes] = set()
        self.may_replace: bool = True
        """False for an attempt that another has superseded. All its results are saved beside their names."""

    def save(self, entry: FileEntry, stream: BlockStream) -> bytes:
        """Saves the next file of the stream, and returns its name in `root`. Raises OSError."""
        stream.begin_file(entry)
        folder = self._prepare_folder(entry.name)
        temporary = os.path.join(folder, self._temporary_name)
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
        try:
            with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
                stream.write_file(file.fileno(), entry)
                os.fsync(file.fileno())
            with _saving_alone():
                return self._put_in_place(temporary, entry.name)
        finally:
            with contextlib.suppress(OSError):
                os.unlink(temporary)

    def flush(self) -> None:
        """Makes the names of the saved files survive a power cut. Raises OSError."""
        for folder in self._folders:
            state_dirs.sync_directory(os.fsdecode(os.path.join(self._root, folder)))

    def _prepare_folder(self, name: bytes) -> bytes:
        """Creates the folder of a result, and returns its path. The node may have sent any name."""
        parent = os.path.dirname(name)
        is_plain = b"\0" not in name and name not in (b"", b".") and name == name_of(name, self._root)
        if not (is_plain and is_fetched(name, self._wanted) and passes_no_link(self._root, parent)):
            raise OSError(errno.EPERM, "it would be written outside the paths of --fetch")
        os.stat(self._root)  # a deleted or unmounted working directory must not be created
        os.makedirs(os.path.join(self._root, parent), exist_ok=True)
        self._folders.update(itertools.accumulate(parent.split(b"/"), os.path.join, initial=b""))
        return os.path.join(self._root, parent)

    def _put_in_place(self, temporary: bytes, name: bytes) -> bytes:
        received = self._received.get(name)
        own = [received.name if received else name] if self.may_replace else []
        beside = (name + self._suffix + (b"-%d" % number) * (number > 1) for number in itertools.count(1))
        for candidate in itertools.chain(own, beside):
            path = os.path.join(self._root, candidate)
            status = None
            with contextlib.suppress(FileNotFoundError):
                status = os.lstat(path)
            if status is None or (received and candidate in own and received.matches(status)):
                os.replace(temporary, path)
                return candidate
            filecmp.clear_cache()
            if stat.S_ISREG(status.st_mode) and filecmp.cmp(temporary, path, shallow=False):
                return candidate
        raise AssertionError  # the names never end


@contextlib.contextmanager
def _saving_alone() -> Generator[None]:
    """Keeps the user's other jobs from saving, so that two of them cannot both find a name free."""
    with open(os.path.join(BlockStore().directory, "saving.lock"), "ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield

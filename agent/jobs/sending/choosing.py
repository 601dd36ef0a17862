"""Chooses the files, folders and links that `--send` takes from the user's folder."""

from __future__ import annotations

import os
import shutil
import stat
import subprocess
from collections import Counter
from collections.abc import Sequence

from ....capabilities.support.phrases import format_mb
from ...errors import UsageError
from ..system import state_dirs
from .blocks import FileEntry
from .paths import is_private, is_within, name_of

MAX_FILES = 50_000
MAX_UNNAMED_BYTES = 256 << 20
_BYTECODE_FOLDER = b"__pycache__"
_ENVIRONMENT_MARKS = (b"/pyvenv.cfg", b"/conda-meta")


def is_generated(folder: bytes) -> bool:
    """Returns True for a virtual environment or a cache of bytecode. Both are made again where they are needed."""
    return folder.endswith(b"/" + _BYTECODE_FOLDER) or any(os.path.exists(folder + mark) for mark in _ENVIRONMENT_MARKS)


class Selection:
    """What the names of `--send` select in the folder `root`. The constructor raises UsageError and OSError."""

    def __init__(self, root: bytes, named: Sequence[bytes]) -> None:
        self._root = root
        self._roots = root, os.path.realpath(root)
        self._named = set(named)
        self.files: dict[bytes, FileEntry] = {}
        self.folders: dict[bytes, os.stat_result] = {}
        self.links: dict[bytes, bytes] = {}
        self.left_out: list[bytes] = []
        self._unnamed_sizes: Counter[bytes] = Counter()
        self._own_state = name_of(os.fsencode(state_dirs.user_state_directory()), *self._roots)
        for name in sorted(self._named - {b"."}):
            status = os.stat(self._path(name))
            if not (stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode)):
                raise UsageError(f"--send {os.fsdecode(name)} is neither a file nor a folder")
            self._add(name, status, None)
        if b"." in self._named:
            self._add_whole_folder()

    def has(self, name: bytes) -> bool:
        """Returns True if a name exists in the job's copy."""
        leads_to_name = any(is_within(each, [name]) for each in self._named)
        return leads_to_name or name in self.files or name in self.folders or is_within(name, self.links)

    def _path(self, name: bytes) -> bytes:
        return self._root + b"/" + name

    def _add_whole_folder(self) -> None:
        if name_of(os.path.realpath(os.path.expanduser(b"~")), self._roots[1]) is not None:
            raise UsageError("--send . would send your whole home", hint="change to your project, or name the files")
        self._add_children(b".", set())
        if self._unnamed_sizes.total() > MAX_UNNAMED_BYTES:
            sizes = self._unnamed_sizes.most_common(3)
            largest = ", ".join(f"{os.fsdecode(name)} ({format_mb(size >> 20)})" for name, size in sizes)
            hint = "list large data in .gitignore, or name it in a --send of its own"
            raise UsageError(f"--send . has over {MAX_UNNAMED_BYTES >> 20}MiB; the largest are {largest}", hint=hint)

    def _add_children(self, folder: bytes, ignored: set[bytes] | None) -> None:
        """Adds what is in a folder. With `ignored` None, git's rules do not apply."""
        children = sorted(os.listdir(self._path(folder)))
        prefix = b"" if folder == b"." else folder + b"/"
        if ignored is not None and (folder == b"." or b".git" in children):
            ignored = {prefix + name for name in _ignored_by_git(self._path(folder))}
        for child in children:
            name = prefix + child
            if name in self._named or child == _BYTECODE_FOLDER:
                continue
            if is_private(child) or name == self._own_state or name in (ignored or ()):
                self.left_out.append(name)
            else:
                self._add(name, os.lstat(self._path(name)), ignored)

    def _add(self, name: bytes, status: os.stat_result, ignored: set[bytes] | None) -> None:
        if stat.S_ISREG(status.st_mode):
            self.files[name] = FileEntry.of(name, status)
            if ignored is not None:
                self._unnamed_sizes[name.partition(b"/")[0]] += status.st_size
        elif stat.S_ISLNK(status.st_mode):
            self.links[name] = self._target_in_copy(self._path(name))
        elif stat.S_ISDIR(status.st_mode) and (name in self._named or not is_generated(self._path(name))):
            self.folders[name] = status
            self._add_children(name, ignored)
        else:
            self.left_out.append(name)
        if len(self.files) + len(self.links) > MAX_FILES:
            raise UsageError(f"--send has more than {MAX_FILES} files", hint="pack the data into an archive")

    def _target_in_copy(self, link: bytes) -> bytes:
        """Returns a link's target: relative if it is in the folder, so that it leads to the copy, or else absolute."""
        parent, target = os.path.dirname(link), os.readlink(link)
        name = name_of(os.path.join(parent, target), *self._roots)
        if name is not None and os.path.realpath(self._path(name)) == os.path.realpath(link):
            return os.path.relpath(self._path(name), parent)
        return os.path.normpath(os.path.join(os.path.realpath(parent), target))


def _git(folder: bytes, *arguments: str) -> subprocess.CompletedProcess[bytes]:
    # A hook of git sets these variables for its own repository.
    variables = {key: value for key, value in os.environ.items() if key not in ("GIT_DIR", "GIT_WORK_TREE")}
    variables.pop("GIT_INDEX_FILE", None)
    return subprocess.run(  # noqa: S603
        ["git", *arguments],  # noqa: S607
        cwd=folder,
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        check=False,
    )


def _ignored_by_git(folder: bytes) -> set[bytes]:
    """Returns what git ignores in a folder. An ignored subfolder is one name, and tracked files are never ignored."""
    if shutil.which("git") is None:
        raise UsageError("--send . needs git, which reads .gitignore", hint="install git, or name the files to send")
    listing = ("ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory")
    if _git(folder, "check-ignore", "-q", ".").returncode == 1:
        result = _git(folder, *listing)
    else:  # The folder is in no repository, or in one that ignores it, as a repository of dotfiles does.
        import tempfile

        with tempfile.TemporaryDirectory() as empty:
            _git(folder, "init", "-q", "--bare", "--template=", empty)
            result = _git(folder, f"--git-dir={empty}", "--work-tree=.", *listing)
    if result.returncode:
        raise UsageError(f"git cannot list {os.fsdecode(folder)}: {os.fsdecode(result.stderr).strip()}")
    names = {name.rstrip(b"/") for name in result.stdout.split(b"\0") if name}
    # git also lists a folder all of whose files it ignores one by one. A program may expect that folder.
    return names - set(map(os.path.dirname, names))

"""Replaces files so that a crash or a power cut leaves either the old content or the new content.

Where a function takes `dir_fd`, its path is relative to that open directory, as in `os.open`.
"""

import contextlib
import errno
import os
from collections.abc import Callable

# ruff: noqa: PTH118 - pathlib has no `dir_fd`, and is slow to import


def write_atomically(  # noqa: PLR0913 - most of the arguments are optional keywords
    path: str | os.PathLike[str],
    content: bytes,
    mode: int,
    *,
    dir_fd: int | None = None,
    owner: tuple[int, int] | None = None,
    draft_name: str = "",
    is_synced: bool = True,
    before_rename: Callable[[], object] | None = None,
) -> None:
    """Writes a hidden draft beside `path`, and renames it to `path`. Raises OSError.

    Args:
        path: the file to create or replace.
        content: its new content.
        mode: its permissions, whatever the umask.
        dir_fd: the directory to which `path` is relative.
        owner: its user id and group id.
        draft_name: the draft's name. With the default, a crash leaves at most one draft behind. Writers that do not
            take turns need a name each.
        is_synced: whether the file and its directory are flushed to disk. Otherwise a power cut can leave it empty.
        before_rename: is called once the draft is complete.
    """
    folder, name = os.path.split(path)
    draft = os.path.join(folder, draft_name or f".{name}.draft")
    try:
        with open(create_anew(draft, mode, dir_fd=dir_fd), "wb") as file:
            if owner is not None:
                os.fchown(file.fileno(), *owner)
            file.write(content)
            file.flush()
            if is_synced:
                os.fsync(file.fileno())
        if before_rename is not None:
            before_rename()
        os.replace(draft, path, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    except BaseException:
        # The draft takes up disk space that the next attempt needs.
        with contextlib.suppress(OSError):
            os.unlink(draft, dir_fd=dir_fd)
        raise
    if is_synced:
        sync_directory(folder or ".", dir_fd=dir_fd)


def create_anew(path: str, mode: int, *, dir_fd: int | None = None) -> int:
    """Creates an empty file with exactly this mode, replacing any file of that name. Returns a writable descriptor."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path, dir_fd=dir_fd)
    # Use O_EXCL, so that a symbolic link which an attacker has planted under this name is not followed.
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode, dir_fd=dir_fd)
    try:
        os.fchmod(descriptor, mode)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def sync_directory(path: str, *, dir_fd: int | None = None) -> None:
    """Flushes a directory's entries to disk, so that a new name in it survives a power cut."""
    descriptor = os.open(path, os.O_RDONLY, dir_fd=dir_fd)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # EINVAL: this file system cannot flush a directory; see fsync(2)
            raise
    finally:
        os.close(descriptor)

"""Opens the state directory and the socket's directory so that no other user can redirect the agent elsewhere.

Checking a path and then using it leaves a race (TOCTOU). In between, the owner of a parent directory can plant a
symbolic link, and root would then write wherever the link leads. Therefore each component of the path is opened first,
and then checked through its file descriptor. The caller uses the descriptor of the last component.

`openat2(RESOLVE_NO_SYMLINKS)` would need only one system call. But it also refuses links that root owns, such as
/var/run, and Python does not offer it.
"""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from pathlib import Path

# Permissions for missing parent directories that are created along the way. The final directory gets the mode that the
# caller passes.
_PARENT_MODE = 0o755
# Maximum number of symbolic links to follow in a path, as in the kernel. More links are treated as a loop.
_MAX_LINKS = 40
# O_PATH can open a symbolic link itself, or a directory without read permission. Only Linux has this flag, so the value
# is 0 elsewhere.
_O_PATH: int = getattr(os, "O_PATH", 0)


def open_directory(path: Path, mode: int | None = None) -> int:
    """Opens a directory that no other user can have redirected, and returns its file descriptor.

    If `mode` is given, a missing directory is created with that mode, along with its missing parents.

    Raises:
        PermissionError: another user (not root) owns the directory or a link to it, or can replace part of the path.
        OSError: the path is missing, is not a directory, or cannot be created.
    """
    will_be_created = mode is not None and not path.exists()
    # The race-free method needs the flag O_PATH, which only Linux has.
    dir_fd = (
        _open_component_by_component(path.absolute(), mode) if _O_PATH else _open_directory_by_full_path(path, mode)
    )
    try:
        _check_owner_is_root_or_self(os.fstat(dir_fd))
        # Set the mode of a new directory explicitly, because mkdir applies the umask.
        if will_be_created and mode is not None:
            os.fchmod(dir_fd, mode)
    except BaseException:
        os.close(dir_fd)
        raise
    return dir_fd


def is_trusted_file(status: os.stat_result) -> bool:
    """Returns True for a regular file owned by this user or root. An attacker may have planted any other file."""
    return stat.S_ISREG(status.st_mode) and status.st_uid in {0, os.geteuid()}


def _open_directory_by_full_path(path: Path, mode: int | None) -> int:
    """Opens the directory by its whole path, as a fallback on systems without O_PATH.

    This leaves a race: the path can be replaced between the check of its owner and the opening.
    """
    if mode is not None:
        path.mkdir(mode, parents=True, exist_ok=True)
    _check_owner_is_root_or_self(path.lstat())
    return os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)


def _open_component_by_component(path: Path, mode: int | None) -> int:
    """Opens a directory by walking its absolute path one component at a time, and returns its file descriptor.

    A symbolic link is followed only if root or this user owns it. If `mode` is given, missing directories are created.
    """
    current_fd = os.open(path.anchor, _O_PATH | os.O_CLOEXEC)
    current_path = Path(path.anchor)
    # Keep the remaining path components in reverse order, so that `pop` returns the next component.
    remaining_names = list(reversed(path.parts[1:]))
    links_followed = 0
    try:
        while remaining_names:
            _raise_if_world_writable_without_sticky_bit(os.fstat(current_fd), current_path)
            name = remaining_names.pop()
            creation_mode = _PARENT_MODE if remaining_names and mode is not None else mode
            child_fd = _open_path_component(current_fd, name, creation_mode)
            child_status = os.fstat(child_fd)
            if not stat.S_ISLNK(child_status.st_mode):
                os.close(current_fd)
                current_fd = child_fd
                current_path /= name
                continue

            # The component is a symbolic link, so continue the walk along the link's target.
            target = _read_trusted_link_and_close(child_fd, child_status)
            links_followed += 1
            if links_followed > _MAX_LINKS:
                raise OSError(errno.ELOOP, os.strerror(errno.ELOOP))
            target_names = target.parts
            if target.is_absolute():
                os.close(current_fd)
                current_fd = os.open(target.anchor, _O_PATH | os.O_CLOEXEC)
                current_path = Path(target.anchor)
                target_names = target.parts[1:]
            remaining_names.extend(reversed(target_names))
        # Reopen the directory, because an O_PATH descriptor does not support calls such as fchmod and fsync.
        return os.open(".", os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC, dir_fd=current_fd)
    finally:
        os.close(current_fd)


def _read_trusted_link_and_close(link_fd: int, status: os.stat_result) -> Path:
    """Returns the target of an opened symbolic link, and closes `link_fd`.

    Raises PermissionError unless root or this user owns the link.
    """
    try:
        _check_owner_is_root_or_self(status)
        return Path(os.readlink("", dir_fd=link_fd))
    finally:
        os.close(link_fd)


def _open_path_component(parent_fd: int, name: str, mode: int | None) -> int:
    """Opens one path component without following a symbolic link. With a `mode`, creates a missing directory."""
    flags = _O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
    try:
        # Try O_DIRECTORY first, because that flag triggers automounts, such as a home directory on autofs.
        return os.open(name, flags | os.O_DIRECTORY, dir_fd=parent_fd)
    except NotADirectoryError:
        return os.open(name, flags, dir_fd=parent_fd)
    except FileNotFoundError:
        if mode is None:
            raise
    # Ignore FileExistsError, because another process may have created the directory in the meantime.
    with contextlib.suppress(FileExistsError):
        os.mkdir(name, mode, dir_fd=parent_fd)
    return os.open(name, flags, dir_fd=parent_fd)


def _raise_if_world_writable_without_sticky_bit(status: os.stat_result, path: Path) -> None:
    """Raises PermissionError if a directory is world-writable without the sticky bit.

    Any user could rename or replace the entries of such a directory.
    """
    if status.st_mode & stat.S_IWOTH and not status.st_mode & stat.S_ISVTX:
        raise PermissionError(
            errno.EPERM,
            f"every user can replace the directory, because {path} is writable by all and has no sticky bit",
        )


def _check_owner_is_root_or_self(status: os.stat_result) -> None:
    if status.st_uid not in {0, os.geteuid()}:
        raise PermissionError(
            errno.EPERM, f"the directory, or a link in its path, belongs to the user with id {status.st_uid}"
        )

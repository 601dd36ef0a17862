"""Writes the files and directories of `shoal init` and `shoal system install` with explicit permissions.

The caller's umask must not apply. With umask 077, the service could not read its configuration. With umask 0, every
user could replace the configuration.
"""

import os
from pathlib import Path


def make_directory(path: Path, mode: int = 0o755) -> None:
    """Creates a directory with this mode, unless it exists. Missing parent directories are created world-readable."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(mode)
        path.chmod(mode)


def write_temporary_sibling(path: Path, text: str, mode: int, owner: tuple[int, int] | None = None) -> Path:
    """Writes the text to a hidden file beside `path`, and returns the hidden file's path.

    The caller then renames the hidden file to `path`. The data is flushed to disk first, because a power cut after the
    rename could otherwise leave `path` empty.
    """
    make_directory(path.parent)
    temporary_path = path.with_name(f".{path.name}.draft")
    temporary_path.unlink(missing_ok=True)
    with os.fdopen(os.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w", encoding="utf-8") as file:
        os.fchmod(file.fileno(), mode)
        if owner is not None:
            os.fchown(file.fileno(), *owner)
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    return temporary_path

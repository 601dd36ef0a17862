"""Creates the directories of `shoal init` and `shoal system install` with explicit permissions.

The caller's umask must not apply. With umask 077, the service could not read its configuration. With umask 0, every
user could replace the configuration.
"""

from pathlib import Path


def make_directory(path: Path, mode: int = 0o755) -> None:
    """Creates a directory with this mode, unless it exists. Missing parent directories are created world-readable."""
    if not path.is_dir():
        make_directory(path.parent)
        path.mkdir(mode)
        path.chmod(mode)

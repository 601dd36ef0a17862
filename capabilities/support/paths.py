"""Tells a missing file from one that cannot be reached."""

from __future__ import annotations

import os


def is_present(path: str | os.PathLike[str]) -> bool:
    """Returns whether a file exists. Raises OSError if that is unknown, as in a folder that this user may not enter.

    `Path.exists` and `Path.is_file` return False then, and their caller would go on without the file.
    """
    try:
        os.stat(path)  # noqa: PTH116 - clients use this module, and pathlib is slow to import
    except FileNotFoundError, NotADirectoryError:
        return False
    return True

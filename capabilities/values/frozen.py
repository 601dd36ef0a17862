"""Recognises a frozen program: one that a tool such as PyInstaller has packed with its interpreter."""

import os
import sys
from pathlib import Path


def executable_is_frozen_program() -> bool:
    """Returns True if starting `sys.executable` would run this program again, and not Python.

    Some frozen programs ship a real interpreter, and `sys.executable` names that. Only the name tells the two apart,
    because a trial run is the very harm to avoid.
    """
    if not getattr(sys, "frozen", False):
        return False
    name = Path(sys.executable).name
    if sys.argv and name == Path(sys.argv[0]).name:
        return True
    names = f"{name} {Path(os.path.realpath(sys.executable)).name}".lower()
    return "python" not in names and "pypy" not in names

"""Recognises a frozen program: one that a tool such as PyInstaller has packed with its interpreter."""

import os
import sys

# ruff: noqa: PTH119 - importing pathlib would slow down the job commands


def executable_is_frozen_program() -> bool:
    """Returns True if starting `sys.executable` would run this program again, and not Python.

    Some frozen programs ship a real interpreter, and `sys.executable` then names that interpreter. This function
    recognises an interpreter by its file name. Running the file to find out could start the whole program again.
    """
    if not getattr(sys, "frozen", False):
        return False
    name = os.path.basename(sys.executable)
    if sys.argv and name == os.path.basename(sys.argv[0]):
        return True
    names = f"{name} {os.path.basename(os.path.realpath(sys.executable))}".lower()
    return "python" not in names and "pypy" not in names

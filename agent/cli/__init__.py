"""The command line. It starts fast, because importing it imports neither attrs nor trio."""

import sys

if sys.platform == "win32":  # before the imports, which need Unix
    sys.exit("shoal: the command does not run on Windows; install shoal in WSL2")

from .entry import main

__all__ = ["main"]


def __dir__() -> list[str]:
    return __all__

"""The `shoal` command line. It starts fast, because importing this package imports neither attrs nor trio.

`entry` finds the command to run, `table` lists all commands, and `commands/` implements them. The other modules at this
level hold the options and the output formatting that several commands share.
"""

import sys

# Check the platform before the import below, which works only on Unix.
if sys.platform == "win32":
    sys.exit("shoal: the command does not run on Windows; install shoal in WSL2")

from .entry import main

__all__ = ["main"]


def __dir__() -> list[str]:
    return __all__

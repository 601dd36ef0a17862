"""Runs the command line for `python -m shoal`."""

import sys

from shoal.agent.cli import main

# Some tools import every module of a package, and such an import must not run the command line.
if __name__ == "__main__":
    sys.exit(main())

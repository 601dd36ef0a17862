"""Runs the command line for `python -m shoal`."""

import sys

from shoal.agent.cli import main

if __name__ == "__main__":  # some tools import every module of a package
    sys.exit(main())

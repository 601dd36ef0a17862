"""Runs the command line for `python -m shoal`."""

import sys

from shoal.agent.cli import main

sys.exit(main())

"""Skips the tests that need root or a program that is not installed.

A test declares its needs with the marker `root` or `needs("cc", "nft")`. A fixture or helper calls `program("cc")`
instead. Each reason for skipping begins with "needs", and `deploy/test` prints a count of these reasons when it
finishes.
"""

import os
import shutil
from pathlib import Path

import pytest


def program(name):
    """Returns the path of the named program, or skips the current test if the program is not installed."""
    return shutil.which(name) or pytest.skip(f"needs {name}")


def skip_if_prerequisite_missing(item):
    """Skips the test if it is marked `root` and runs as another user, or is marked `needs` and a program is missing."""
    if item.get_closest_marker("root") and os.geteuid() != 0:
        pytest.skip("needs root")
    for marker in item.iter_markers("needs"):
        for name in marker.args:
            program(name)


def record_skip_reasons(reports):
    """Appends the reason of each skipped test to the file `$TEST_SKIPS_FILE`, which `deploy/test` summarises."""
    if path := os.environ.get("TEST_SKIPS_FILE"):
        reasons = [" ".join(report.longrepr[2].removeprefix("Skipped: ").split()) for report in reports]
        with Path(path).open("a") as file:
            file.writelines(f"{reason}\n" for reason in reasons)

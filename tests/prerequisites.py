"""Skips a test that lacks root or a program. The reason begins with "needs", and `deploy/test` counts it at its end.

A test has the marker `root` or `needs("cc", "nft")`. A fixture or a helper calls `program("cc")`.
"""

import os
import shutil
from pathlib import Path

import pytest


def program(name):
    """Returns the path of a program, or skips the test."""
    return shutil.which(name) or pytest.skip(f"needs {name}")


def check_markers(item):
    if item.get_closest_marker("root") and os.geteuid() != 0:
        pytest.skip("needs root")
    for marker in item.iter_markers("needs"):
        for name in marker.args:
            program(name)


def note_skips(reports):
    """Appends the reason of each skipped test to the file from which `deploy/test` makes its table."""
    if path := os.environ.get("TEST_SKIPS_FILE"):
        reasons = [" ".join(report.longrepr[2].removeprefix("Skipped: ").split()) for report in reports]
        with Path(path).open("a") as file:
            file.writelines(f"{reason}\n" for reason in reasons)

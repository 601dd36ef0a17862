"""Provides Python interpreters and libraries for containers, which have no network, and only Debian's older Python."""

import subprocess
import sys
from pathlib import Path

from tests.prerequisites import program

SERIES = f"{sys.version_info.major}.{sys.version_info.minor}"
LOCK_FILE = Path(__file__).parents[2] / "deploy/requirements.txt"
_TRIAL = """
mount --rbind /proc "$1/proc"
mount --bind "$2" "$1/mnt"
chroot "$1" "/mnt/bin/python$3" -IBc 'import ctypes, ensurepip, sqlite3, ssl'
"""


def from_conda_forge(prefix, series):
    """Installs a Python, such as "3.13", in the folder `prefix`, and returns that folder."""
    options = ["-qy", "-p", prefix, "--override-channels", "-c", "conda-forge"]
    subprocess.run([program("micromamba"), "create", *options, f"python={series}"], check=True, timeout=600)
    return prefix


def for_tree(tree, folder):
    """Returns the prefix of a Python of the running version that works wherever it is mounted in the Debian at `tree`.

    That is the running Python, unless it needs libraries that the tree lacks. Then one is installed in `folder`.
    """
    trial = ["unshare", "--mount", "sh", "-ec", _TRIAL, "sh", tree, sys.base_prefix, SERIES]
    if subprocess.run(trial, capture_output=True, check=False).returncode == 0:
        return Path(sys.base_prefix)
    return from_conda_forge(folder / "python", SERIES)


def download_wheels(folder, *requirements, series=SERIES):
    """Downloads the wheels for a Python of `series` into `folder`. `requirements` are arguments of pip."""
    options = ["-q", "-d", folder, "--only-binary=:all:", f"--python-version={series}"]
    command = [sys.executable, "-m", "pip", "download", *options, *requirements]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
    assert done.returncode == 0, done.stderr

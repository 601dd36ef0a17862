"""Extracts earlier shoal releases from the git history, so that tests can run them beside the current code.

A release is identified by its commit, and `TODAY` stands for the working tree. For example:

    old = agents("old").of_release(LAST).start().ready()
    subprocess.run([*python(LAST), "program.py"])
"""

import functools
import io
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
# The major and minor version of each release, by its git commit. The oldest release comes first.
_VERSIONS = {
    "d138bc4": (0, 1),
    "1004c0c": (0, 1),
    "78ccd073": (0, 2),
    "9aaedb20": (0, 3),
    "5eba27e6": (0, 4),
    "15f608c0": (0, 5),
    "2a01ce46": (0, 6),
    "3e5c7697": (0, 7),
    "8e36826c": (0, 8),
    "5c0da870": (0, 9),
    "9e1f6757": (0, 10),
    "abebb9cd": (0, 11),
    "b95652a1": (0, 12),
    "19242b72": (0, 13),
    "4f49efde": (0, 14),
    "fa201070": (0, 15),
    "183dfda5": (0, 16),
    "daa163aa7": (0, 17),
    "4693280f7": (0, 18),
    "2e8e97e93": (0, 19),
}
RELEASES = tuple(_VERSIONS)
# Only this release must work beside the current code. The others matter for the data that they stored.
LAST = RELEASES[-1]
# The newest release whose agents are refused.
TOO_OLD = "4693280f7"
LAST_FOR_OLDER_PYTHONS = "4693280f7"
TODAY = "today"
PACKAGES = ("agent", "capabilities", "gossip", "placement")


def since(major, minor):
    """Returns the releases from this version on."""
    return tuple(release for release, version in _VERSIONS.items() if version >= (major, minor))


@functools.cache
def python(release):
    """Returns the command for a Python interpreter in which `import shoal` loads this release."""
    if release == TODAY:
        return (sys.executable,)
    command = ("env", f"PYTHONPATH={unpacked(release)}", sys.executable)
    assert_loads(command, release)
    return command


def assert_loads(interpreter, release):
    """Asserts that the Python command `interpreter` imports shoal from the expected release.

    Without this check, a compatibility test could silently compare the current code with itself.
    """
    source = ROOT
    if release != TODAY:
        source = unpacked(release) / "shoal"
    program = "import shoal.agent; print(shoal.agent.__version__, shoal.agent.__file__)"
    version, file = subprocess.check_output([*interpreter, "-c", program], text=True).strip().split(" ", 1)
    assert Path(file).samefile(source / "agent" / "__init__.py"), f"expected {release}, but got {version} from {file}"


def clone(release, folder):
    """Extracts all files of a release but its tests into the new `folder`, and returns that folder."""
    _extract(release, folder, ":!tests")
    return folder


def _extract(release, folder, *paths):
    git = shutil.which("git") or pytest.skip("needs git")
    archive = subprocess.run([git, "-C", ROOT, "archive", release, "--", *paths], capture_output=True, check=False)
    if archive.returncode != 0:
        pytest.skip("needs a clone with its history")
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extractall(folder)


@functools.cache
def unpacked(release):
    """Extracts a shoal release from git, and returns the folder to put on PYTHONPATH.

    The folder is cached in the virtual environment, so that Python compiles the release's modules only once.
    """
    folder = Path(sys.prefix, "shoal-releases", release)
    if folder.exists():
        return folder
    # Extract into a temporary folder and rename it afterwards, so that parallel tests never see a partial copy.
    folder.parent.mkdir(exist_ok=True)
    draft = Path(tempfile.mkdtemp(dir=folder.parent))
    draft.chmod(0o755)
    _extract(release, draft / "shoal", *PACKAGES)
    # Since shoal 0.16.0, installation puts the files of agent/top_level directly into the package `shoal`. Do the same
    # here.
    for file in (draft / "shoal" / "agent" / "top_level").glob("*"):
        shutil.copy(file, draft / "shoal")
    try:
        draft.rename(folder)
    except OSError:
        # Discard this copy, because another test process has extracted the same release in the meantime.
        shutil.rmtree(draft)
    return folder

"""The released versions of shoal, taken from git history, to run beside today's code.

old = agents("old").of_release("1004c0c").start().ready()
subprocess.run([*python("1004c0c"), "program.py"])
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
_RECORDS = ROOT / "tests" / "compat"
# The commits of the releases, oldest first.
RELEASES = (
    "d138bc4",
    "1004c0c",
    "78ccd073",
    "9aaedb20",
    "5eba27e6",
    "15f608c0",
    "2a01ce46",
    "3e5c7697",
    "8e36826c",
    "5c0da870",
    "9e1f6757",
    "abebb9cd",
    "b95652a1",
    "19242b72",
    "4f49efde",
    "fa201070",
    "183dfda5",
)
TODAY = "today"
PACKAGES = ("agent", "capabilities", "gossip", "placement")


def marks_of(release):
    """Returns the marks of a test that is repeated for each release. CI takes the last two, so it does not grow."""
    return {RELEASES[-1]: (), RELEASES[-2]: pytest.mark.long}.get(release, pytest.mark.big)


def facts_of(release, name):
    """Returns the set of a release's facts in `surface.txt` or `fields.txt` of `tests/compat`."""
    return _replayed(RELEASES[: RELEASES.index(release) + 1], name)


def store_facts(release, name, facts):
    """Stores a set of facts as the lines that the release has added (+) and replaced (-)."""
    before = _replayed(RELEASES[: RELEASES.index(release)], name)
    lines = [f"-{fact}\n" for fact in sorted(before - facts)] + [f"+{fact}\n" for fact in sorted(facts - before)]
    (_RECORDS / release / name).write_text("".join(lines))


def _replayed(releases, name):
    facts = set()
    for release in releases:
        for line in (_RECORDS / release / name).read_text().splitlines():
            change = {"+": facts.add, "-": facts.remove}[line[0]]
            change(line[1:])
    return facts


@functools.cache
def python(release):
    """Returns the command of an interpreter in which `shoal` is this release."""
    if release == TODAY:
        return (sys.executable,)
    command = ("env", f"PYTHONPATH={unpacked(release)}", sys.executable)
    assert_loads(command, release)
    return command


def assert_loads(interpreter, release):
    """Fails if the interpreter imports another release. A test would then compare today's code with itself."""
    source = ROOT
    if release != TODAY:
        source = unpacked(release) / "shoal"
    program = "import shoal.agent; print(shoal.agent.__version__, shoal.agent.__file__)"
    version, file = subprocess.check_output([*interpreter, "-c", program], text=True).strip().split(" ", 1)
    assert Path(file).samefile(source / "agent" / "__init__.py"), f"expected {release}, but got {version} from {file}"


@functools.cache
def unpacked(release):
    """Returns a folder with the release's package. It stays in the environment, so that it is compiled only once."""
    folder = Path(sys.prefix, "shoal-releases", release)
    if folder.exists():
        return folder
    git = shutil.which("git") or pytest.skip("needs git")
    archive = subprocess.run([git, "-C", ROOT, "archive", release, *PACKAGES], capture_output=True, check=False)
    if archive.returncode != 0:
        pytest.skip("needs a clone with its history")
    folder.parent.mkdir(exist_ok=True)
    draft = Path(tempfile.mkdtemp(dir=folder.parent))
    draft.chmod(0o755)
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11 has it since 3.11.4
        tar.extractall(draft / "shoal")
    # Since 0.16.0, this folder is installed as the package `shoal` itself.
    for file in (draft / "shoal" / "agent" / "top_level").glob("*"):
        shutil.copy(file, draft / "shoal")
    try:
        draft.rename(folder)
    except OSError:  # another test process was faster
        shutil.rmtree(draft)
    return folder

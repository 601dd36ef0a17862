"""Runs the last release's own integration and system tests on today's code; `public_tests.py` says which of them.

    python tests/compat/last_release.py -q tests/system/jobs -k logs     # any arguments of pytest
    python tests/compat/last_release.py --left-out                       # the others, each with the reason

A test that fails shows a broken program. Mend it, or else enter it in `corrected.toml` of the release's folder. A
listed test that passes fails the run. For the tests with several users, all users must be able to read this clone.

This file is also the plug-in of that run.
"""

import io
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
from pathlib import Path

import pytest

HERE = Path(__file__).resolve().parent
FOLDERS = ("tests/integration", "tests/system")
# The examples of the release's manual are programs of that release, and some tests run them.
_OF_RELEASE = (
    *FOLDERS,
    "tests/conftest.py",
    "tests/deadlines.py",
    "tests/prerequisites.py",
    "tests/docs/pages.py",
    "tests/vectors",  # the test of mixed hardware builds its machines with these
    "docs",
    "README.md",
)
_OF_TODAY = ("agent", "capabilities", "gossip", "placement", "deploy", "pyproject.toml", "LICENSE", ".git")


def corrected(folder):
    """Returns the corrected result by the id of each test that it makes fail."""
    entries = tomllib.loads((folder / "corrected.toml").read_text()).get("corrected", ())
    return {test: entry["result"] for entry in entries for test in entry["tests"]}


def pytest_collection_modifyitems(config, items):
    results = corrected(config.rootpath)
    for item in items:
        if result := results.get(item.nodeid.partition("@")[0]) or results.get(_function_of(item.nodeid)):
            item.add_marker(pytest.mark.xfail(reason=result, strict=True))


def _function_of(test):
    return test.partition("[")[0].partition("@")[0]  # xdist adds the group after an @


def prepare(tree):
    """Fills a folder with the release's public tests. Returns for each test function why it is left out, or ""."""
    sys.path.append(str(HERE.parent / "system"))
    from releases import RELEASES, ROOT, facts_of, python

    release = RELEASES[-1]
    archive = subprocess.check_output(["git", "-C", ROOT, "archive", release, *_OF_RELEASE])
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extraction_filter = getattr(tarfile, "data_filter", None)
        tar.extractall(tree)
    cutting = [*python(release), HERE / "public_tests.py", tree]
    reasons = json.loads(subprocess.check_output(cutting, input="\n".join(facts_of(release, "surface.txt")), text=True))
    for name in _OF_TODAY:
        (tree / name).symlink_to(ROOT / name)
    for plugin in (HERE / "last_release.py", HERE / release / "corrected.toml"):
        shutil.copy(plugin, tree)
    return {test: reason for test, reason in reasons.items() if test.startswith(FOLDERS)}


def main(arguments):
    with tempfile.TemporaryDirectory(prefix="shoal-tests-") as folder:
        tree = Path(folder)
        tree.chmod(0o755)
        reasons = prepare(tree)
        if arguments == ["--left-out"]:
            print(*(f"{test}: {reason}" for test, reason in reasons.items() if reason), sep="\n")
            return 0
        taken = {test for test, reason in reasons.items() if not reason}
        if unknown := [test for test in corrected(tree) if _function_of(test) not in taken]:
            return f"corrected.toml lists tests that are not run: {', '.join(unknown)}"
        print(f"{len(taken)} of the release's {len(reasons)} test functions use only public interfaces", flush=True)
        settings = [
            "-o",
            "pythonpath=.",
            "-o",
            f"testpaths={' '.join(FOLDERS)}",
            "-p",
            "last_release",
        ]
        return subprocess.run(
            [sys.executable, "-Pm", "pytest", *settings, *arguments], cwd=tree, check=False
        ).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

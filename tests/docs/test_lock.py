"""The lock files in `deploy/` contain all requirements of `pyproject.toml`, with hashes. `deploy/lock` writes them."""

import re
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

TREE = Path(__file__).parents[2]
PROJECT = tomllib.loads((TREE / "pyproject.toml").read_text())
EXTRAS = PROJECT["project"]["optional-dependencies"]
RUN = [*PROJECT["project"]["dependencies"], *PROJECT["build-system"]["requires"], *EXTRAS["srv"]]


def name(requirement):
    return requirement.name.lower().replace("_", "-")


def locked(file):
    """Returns each requirement of a lock file with its hashes."""
    lines = re.sub(r"\\\n", "", re.sub(r"(?m)^ *#.*\n", "", (TREE / "deploy" / file).read_text())).splitlines()
    parts = [line.split("--hash=") for line in lines]
    return {name(Requirement(first)): (Requirement(first), rest) for first, *rest in parts}


@pytest.mark.parametrize(
    ("file", "wanted"),
    [
        ("requirements.txt", RUN),
        ("requirements-test.txt", [*RUN, *EXTRAS["test"]]),
        ("requirements-site.txt", ["zensical"]),
    ],
)
def test_lock_files_pin_every_project_requirement_with_hashes(file, wanted):
    found = locked(file)
    for each in map(Requirement, wanted):
        assert name(each) in found, f"{each} is not locked: run deploy/lock"
        (version,) = found[name(each)][0].specifier
        assert version.operator == "=="
        assert each.specifier.contains(version.version), f"{each} is locked at {version}: run deploy/lock"
    assert all(
        hashes and all(re.fullmatch("sha256:[0-9a-f]{64} *", each) for each in hashes) for _, hashes in found.values()
    )


def test_locked_test_requirements_pin_the_same_versions_as_the_runtime_requirements():
    run, test = locked("requirements.txt"), locked("requirements-test.txt")
    assert {key: str(test[key][0]) for key in run} == {key: str(requirement) for key, (requirement, _) in run.items()}


def test_lock_files_contain_no_package_index_urls():
    for file in ("requirements.txt", "requirements-test.txt", "requirements-site.txt"):
        assert "://" not in (TREE / "deploy" / file).read_text()

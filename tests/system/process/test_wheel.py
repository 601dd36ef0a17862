"""The wheel, built from the tracked files, contains `shoal`, its four packages and Hydra's launcher, and no more."""

import email
import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

TREE = Path(__file__).parents[3]
PACKAGES = ("agent", "gossip", "capabilities", "placement")


@pytest.fixture(scope="module")
def tracked():
    """Returns the paths of all files that git tracks."""
    if shutil.which("git") is None or not (TREE / ".git").exists():
        pytest.skip("not a clone: only git knows which files belong to the tree")
    done = subprocess.run(["git", "ls-files", "-z"], cwd=TREE, check=True, capture_output=True, text=True)
    return [name for name in done.stdout.split("\0") if name and (TREE / name).exists()]


@pytest.fixture(scope="module")
def wheel(tracked, tmp_path_factory):
    """Builds the wheel from a copy, with the tools of this environment only, and returns its path."""
    place = tmp_path_factory.mktemp("wheel")
    for name in tracked:
        target = place / "tree" / name
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy2(TREE / name, target)
    done = subprocess.run(
        [sys.executable, "-m", "build", "--wheel", "--no-isolation", "--outdir", str(place), str(place / "tree")],
        capture_output=True,
        text=True,
        check=False,
        timeout=240,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    (found,) = place.glob("*.whl")
    return found


@pytest.fixture
def unpacked(wheel, tmp_path):
    with zipfile.ZipFile(wheel) as archive:
        archive.extractall(tmp_path)
    return tmp_path


def in_wheel(name):
    """Returns the path of a tracked file. Hydra looks for launchers only in a namespace of its own."""
    path = f"shoal/{name}".replace("shoal/agent/top_level/", "shoal/")
    return path.replace("shoal/agent/integrations/hydra_plugins/", "hydra_plugins/")


def dist_info(wheel):
    return f"{'-'.join(wheel.name.split('-')[:2])}.dist-info/"


def test_wheel_contains_exactly_the_tracked_files_of_the_four_packages(wheel, tracked):
    with zipfile.ZipFile(wheel) as archive:
        held = {name for name in archive.namelist() if not name.endswith("/")}
    wanted = {in_wheel(name) for name in tracked if name.partition("/")[0] in PACKAGES}
    assert {f"shoal/{package}/py.typed" for package in PACKAGES} <= wanted
    outside = {name for name in held if not name.startswith(dist_info(wheel))}
    assert sorted(outside - wanted) == [], "other top-level names could conflict with modules of users"
    assert sorted(wanted - outside) == [], "these were left out; a new package is listed in pyproject.toml"


def test_files_in_the_wheel_are_identical_to_the_tracked_files(unpacked, wheel, tracked):
    for name in tracked:
        if name.partition("/")[0] in PACKAGES:
            assert (unpacked / in_wheel(name)).read_bytes() == (wheel.parent / "tree" / name).read_bytes(), name


def test_cli_runs_from_the_unpacked_wheel_and_prints_its_version(unpacked, wheel):
    code = "import shoal.agent.cli, sys; print(shoal.agent.cli.__file__); sys.exit(shoal.agent.cli.main(['version']))"
    variables = os.environ | {"PYTHONPATH": str(unpacked)}
    done = subprocess.run(
        [sys.executable, "-c", code], env=variables, capture_output=True, text=True, check=True, cwd=unpacked
    )
    where, version = done.stdout.splitlines()
    assert where == str(unpacked / "shoal" / "agent" / "cli" / "__init__.py")
    assert version.startswith(f"shoal {wheel.name.split('-')[1]} ")


def python_with(folder, *arguments):
    variables = os.environ | {"PYTHONPATH": str(folder)}
    return subprocess.check_output([sys.executable, "-P", *arguments], env=variables, text=True).split()


WHICH = "import shoal; print(shoal.__version__, shoal.Client.__init__.__code__.co_filename, shoal.aio.__file__)"


def test_top_level_package_of_the_wheel_provides_the_client_version_and_cli(unpacked, wheel):
    version, *files = python_with(unpacked, "-c", WHICH)
    assert version == wheel.name.split("-")[1]
    assert all(Path(file).is_relative_to(unpacked) for file in files)
    assert python_with(unpacked, "-m", "shoal", "--version")[:2] == ["shoal", version]


def test_wheel_metadata_declares_the_entry_point_license_and_python_version(unpacked, wheel):
    info = unpacked / dist_info(wheel)
    assert "shoal = shoal.agent.cli:main" in (info / "entry_points.txt").read_text()
    metadata = email.message_from_string((info / "METADATA").read_text())
    assert (metadata["Name"], metadata["License-Expression"]) == ("shoal", "Apache-2.0")
    assert metadata["Requires-Python"] == ">=3.14"
    assert [name.name for name in (info / "licenses").iterdir()] == ["LICENSE"]

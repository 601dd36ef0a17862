"""A machine whose `python3` is too old for shoal, as Debian's is, gets the service by the lines of the manual."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pages
import pytest
import pythons
import releases
from debian_container import SUDO, booted
from shoal.agent import __version__

from tests.prerequisites import program

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.root, pytest.mark.big, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """The folder of programs of the newest Python that is too old."""
    return pythons.from_conda_forge(tmp_path_factory.mktemp("python") / "old", "3.13") / "bin"


def copy_of_clone(folder):
    ignored = shutil.ignore_patterns(".venv", ".git", "build", "dist", "__pycache__", "*.egg-info")
    return shutil.copytree(ROOT, folder / "clone", ignore=ignored)


@pytest.fixture
def clone(tmp_path):
    return copy_of_clone(tmp_path)


def test_demo_script_finds_a_newer_python_or_explains_how_to_install_it(old, clone, tmp_path):
    (programs := tmp_path / "bin").mkdir()
    for name in ("dirname", "cat", "rm"):
        (programs / name).symlink_to(shutil.which(name))
    variables = {name: value for name, value in os.environ.items() if name != "PYTHON"} | {"PATH": f"{old}:{programs}"}
    done = subprocess.run([clone / "deploy/demo"], env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, "is Python 3.13" in done.stderr, "micromamba create" in done.stderr) == (1, True, True)
    (programs / f"python3.{sys.version_info[1]}").symlink_to(Path(sys.executable).resolve())
    subprocess.run([clone / "deploy/demo", "--help"], env=variables, check=True, timeout=600)


@pytest.fixture(scope="module")
def made(tmp_path_factory):
    """The /opt/shoal that the manual's first two lines make.

    The containers have no network. So it is made here, in a mount namespace that protects only /opt.
    """
    program("micromamba")
    folder = tmp_path_factory.mktemp("made")
    (block,) = pages.left_to(__file__, "docs/start/install.md")
    create, install = block.commands[:2]
    assert " -p /opt/shoal " in create
    assert install.startswith("sudo /opt/shoal/bin/pip ")
    for name in ("upper", "work"):
        (folder / name).mkdir()
    mount = f"mount -t overlay -o lowerdir=/opt,upperdir={folder}/upper,workdir={folder}/work none /opt"
    making = ["unshare", "--mount", "sh", "-c", f"{mount} && rm -rf /opt/shoal && {SUDO} && {create} && {install}"]
    subprocess.run(making, cwd=copy_of_clone(folder), check=True, timeout=900)
    return folder / "upper/shoal"


def offline(block):
    """Returns the commands of a code block, with a copy of /made in place of the two that `made` has run."""
    (installing,) = pages.left_to(__file__, "docs/start/install.md")
    text, downloading = "\n".join(block.commands), "\n".join(installing.commands[:2])
    assert downloading in text
    return text.replace(downloading, "test ! -e /opt/shoal && cp -a /made /opt/shoal").splitlines()


def test_the_service_runs_on_a_python_from_conda_forge_and_jobs_on_that_of_the_system(made, debian_tree, tmp_path):
    (block,) = pages.left_to(__file__, "docs/start/install.md")
    with booted(debian_tree, tmp_path / "log", "--private-network", f"--bind-ro={made}:/made") as debian:
        debian.typed(*offline(block))
        assert debian.shoal("init", "--bind", "127.0.0.1").endswith("started, 1 node\n")
        debian.run("useradd", "-mG", "shoal", "ann")
        of_the_job = debian.run("su", "-l", "ann", "-c", "shoal exec -- python3 --version")
        assert of_the_job == debian.run("/usr/bin/python3", "--version")


def test_documented_commands_move_a_pip_installation_from_an_old_python(made, debian_tree, clone, tmp_path):
    as_root, _ = pages.left_to("tests/system/debian/test_unit.py", "docs/start/install.md")
    (moving,) = pages.left_to(__file__, "docs/upgrading.md")
    earlier = releases.clone(releases.LAST_FOR_OLDER_PYTHONS, tmp_path / "earlier")
    binds = f"--bind-ro={made}:/made", f"--bind={tmp_path}:/given"
    no_index = "export PIP_NO_INDEX=1 PIP_FIND_LINKS=/given/wheels"
    with booted(debian_tree, tmp_path / "log", "--private-network", *binds) as debian:
        series = debian.python_series()
        pythons.download_wheels(tmp_path / "wheels", "-r", earlier / "deploy/requirements.txt", series=series)
        debian.typed(no_index, "cd /given/earlier", *as_root.commands)
        debian.typed("systemctl enable --now shoal", "shoal labels set rack=7")
        before = json.loads(debian.shoal("status", "-o", "json"))
        pythons.download_wheels(tmp_path / "wheels", "setuptools")
        refusal = debian.typed(no_index, f"! /opt/shoal/bin/pip install --no-deps /given/{clone.name} 2>&1")
        assert "requires a different Python" in refusal

        debian.typed(*offline(moving))

        after = json.loads(debian.shoal("status", "-o", "json"))
        assert (after["node_id"], after["version"]) == (before["node_id"], __version__)
        assert debian.shoal("exec", "--require", "rack=7", "--", "echo", "ran") == "ran\n"

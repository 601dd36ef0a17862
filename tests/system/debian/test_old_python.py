"""A machine whose `python3` is 3.10, as that of Ubuntu 22.04 is, gets the service by the lines of the manual."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pages
import pytest
from debian_container import SUDO, booted

ROOT = Path(__file__).parents[3]

pytestmark = [pytest.mark.root, pytest.mark.big]


@pytest.fixture(scope="module")
def old(tmp_path_factory):
    """The folder of programs of a Python 3.10."""
    if shutil.which("micromamba") is None:
        pytest.skip("needs micromamba")
    prefix = tmp_path_factory.mktemp("python") / "old"
    create = ["micromamba", "create", "-qy", "-p", prefix, "--override-channels", "-c", "conda-forge", "python=3.10"]
    subprocess.run(create, check=True, timeout=600)
    return prefix / "bin"


@pytest.fixture
def clone(tmp_path):
    ignored = shutil.ignore_patterns(".venv", ".git", "build", "dist", "__pycache__", "*.egg-info")
    return shutil.copytree(ROOT, tmp_path / "clone", ignore=ignored)


def test_demo_script_finds_a_newer_python_or_explains_how_to_install_it(old, clone, tmp_path):
    (programs := tmp_path / "bin").mkdir()
    for name in ("dirname", "cat", "rm"):
        (programs / name).symlink_to(shutil.which(name))
    variables = {name: value for name, value in os.environ.items() if name != "PYTHON"} | {"PATH": f"{old}:{programs}"}
    done = subprocess.run([clone / "deploy/demo"], env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, "is Python 3.10" in done.stderr, "micromamba create" in done.stderr) == (1, True, True)
    (programs / f"python3.{sys.version_info[1]}").symlink_to(Path(sys.executable).resolve())
    subprocess.run([clone / "deploy/demo", "--help"], env=variables, check=True, timeout=600)


def test_the_service_runs_on_a_python_from_conda_forge(old, clone, debian_tree, tmp_path):
    (block,) = pages.left_to(__file__, "docs/start/install.md")
    create, install, *others = block.commands
    # The container has no network. So its /opt/shoal is made here, in a mount namespace that protects only /opt.
    assert " -p /opt/shoal " in create
    assert install.startswith("sudo /opt/shoal/bin/pip ")
    for name in ("upper", "work"):
        (tmp_path / name).mkdir()
    mount = f"mount -t overlay -o lowerdir=/opt,upperdir={tmp_path}/upper,workdir={tmp_path}/work none /opt"
    making = ["unshare", "--mount", "sh", "-c", f"{mount} && {SUDO} && {create} && {install}"]
    subprocess.run(making, cwd=clone, check=True, timeout=900)
    binds = (f"--bind-ro={tmp_path}/upper/shoal:/opt/shoal", f"--bind-ro={old.parent}:/opt/old")
    with booted(debian_tree, tmp_path / "log", "--private-network", *binds) as debian:
        debian.run("ln", "-sf", "/opt/old/bin/python3.10", "/usr/bin/python3")
        assert debian.run("python3", "--version").startswith("Python 3.10")
        debian.typed(*others)
        assert debian.shoal("init", "--bind", "127.0.0.1").endswith("started, 1 node\n")
        debian.run("useradd", "-mG", "shoal", "ann")
        assert debian.run("su", "-l", "ann", "-c", "shoal exec -- python3 --version").startswith("Python 3.10")

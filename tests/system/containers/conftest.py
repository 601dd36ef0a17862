"""Fixtures for tests of jobs that run in containers.

They boot an isolated machine in private namespaces, with real Docker, rootless Podman, and an agent that has two
simulated GPUs.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pages
import pytest
import pythons
from fake_nvidia import FakeDriver, gpu

HERE = Path(__file__).parent
DEBIAN = pages.TREE / ".venv/heavy/containers"
# Commands get only these variables. The test's own environment is not passed on, because its DOCKER_HOST could point to
# a container engine outside the test.
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "PODMAN_IGNORE_CGROUPSV1_WARNING": "1"}
SHOAL = "#!/srv/venv/bin/python\nimport sys\nfrom shoal.agent.cli import main\nsys.exit(main())\n"


class Machine:
    """Runs shell commands as the user `ann` inside the namespaces of the process with the pid `leader`.

    `folder` is the commands' working directory as the test sees it. Inside the namespaces, it is mounted at /srv.
    """

    def __init__(self, leader, folder):
        self._enter = ["nsenter", "-t", leader, "-a", "as-ann"]
        self.folder = folder

    def run(self, line, *, check=True):
        """Runs a shell command, and returns its stripped standard output. With `check`, the command must succeed."""
        done = subprocess.run(
            [*self._enter, "sh", "-c", line],
            env=ENVIRONMENT,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
            timeout=180,
        )
        assert not check or done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()

    def events(self, card):
        """Returns the events, such as "started" or "saved", that the test's job has logged on GPU number `card`."""
        path = self.folder / f"gpu-{card}.events"
        return path.read_text().split() if path.exists() else []


def install_shoal(machine, root):
    """Installs the working tree's shoal for the running version of Python, as /usr/bin/shoal under `root`."""
    machine.run(f"/opt/python/bin/python{pythons.SERIES} -m venv --without-pip venv")
    (packages,) = machine.folder.glob("venv/lib/python*/site-packages")
    options = ["--quiet", "--no-compile", "--target", packages, "-r", pythons.LOCK_FILE]
    subprocess.run([sys.executable, "-m", "pip", "install", *options], check=True, umask=0o022)
    for package in ("agent", "capabilities", "gossip", "placement"):
        shutil.copytree(pages.TREE / package, packages / "shoal" / package, ignore=shutil.ignore_patterns("*.pyc"))
    # Give the files to the unprivileged user, so that Python can cache its bytecode beside them.
    subprocess.run(["chown", "-R", "1000", packages], check=True)
    (root / "usr/bin/shoal").write_text(SHOAL)
    (root / "usr/bin/shoal").chmod(0o755)


@pytest.fixture(scope="module")
def booted(tmp_path_factory):
    """Yields an isolated `Machine` with Docker, Podman, and a running agent that has two simulated GPUs.

    Skips the tests if the container engines are not installed or cannot run here.
    """
    if not DEBIAN.is_dir():
        pytest.skip("needs the container engines of deploy/heavy")
    folder = tmp_path_factory.mktemp("containers")
    FakeDriver(folder / "driver", gpu(0), gpu(1))
    shutil.copy(HERE / "gpu_program.py", folder)

    # machine.sh starts Docker and Podman in new namespaces, prints "ready", and runs until its input is closed.
    python = pythons.for_tree(DEBIAN, folder)
    command = ["unshare", "-mnpuiC", "--fork", "--kill-child", "bash", HERE / "machine.sh", DEBIAN, folder, python]
    log = folder / "machine.log"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        log.open("w") as errors,
        subprocess.Popen(command, env=ENVIRONMENT, stderr=errors, umask=0o022, **pipes) as process,
    ):
        if process.stdout.readline() != b"ready\n":
            pytest.skip(f"Docker and Podman cannot run here: {log.read_text().strip()[-300:]} (see {log})")
        init_pid = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().strip()
        machine = Machine(init_pid, folder)
        install_shoal(machine, Path(f"/proc/{init_pid}/root"))

        # Start the agent on the fake NVIDIA driver, and wait until the agent responds.
        driver_variables = "LD_LIBRARY_PATH=/srv/driver FAKE_NVIDIA=/srv/driver/machine"
        machine.run(f"{driver_variables} shoal run --bind 127.0.0.1:7931 >agent.log 2>&1 &")
        machine.run("until shoal gpus; do sleep 1; done")
        yield machine


@pytest.fixture
def box(booted):
    """Yields the test machine that has Docker and Podman. Afterwards, removes any leftover jobs and containers."""
    yield booted
    booted.run("shoal cancel --all; docker ps -aq | xargs -r docker rm -f; podman rm -af -t 0; rm -f gpu-*")

"""Boots Debian containers that run systemd, with systemd-nspawn.

All containers boot from the same root file system (the *tree*), and their changes to it are discarded.
"""

import contextlib
import os
import shlex
import shutil
import signal
import subprocess
import time
import uuid
from pathlib import Path

import pytest

# To test the package on Debian 13: SHOAL_TEST_DEBIAN=trixie pytest -m big tests/system/debian/test_package.py
# Ubuntu 24.04 is `noble`, and needs the package ubuntu-keyring.
RELEASE = os.environ.get("SHOAL_TEST_DEBIAN", "bookworm")
PACKAGES = "systemd,systemd-sysv,libpam-systemd,dbus,python3,python3-venv,procps,iproute2"
# These systemd-nspawn flags allow BPF in the container. Without BPF, systemd silently ignores a unit's rules for device
# access.
FLAGS = ("--capability=CAP_BPF,CAP_PERFMON", "--system-call-filter=bpf")
# This is the timeout, in seconds, for a container to boot or for a condition to become true. It allows for a loaded
# machine; passing tests need much less.
PATIENCE = 120.0
CONTAINER_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
# This shell function replaces sudo in commands that are copied from the manual. The containers have no sudo, and the
# tests already run as root.
SUDO = 'sudo() { "$@"; }'
# With these variables, dpkg-deb compresses a package in seconds instead of a minute.
QUICK_COMPRESSION = {"DPKG_DEB_COMPRESSOR_TYPE": "gzip", "DPKG_DEB_COMPRESSOR_LEVEL": "1"}


def why_not():
    """Returns the reason why this machine cannot run containers, or an empty string if it can."""
    if os.geteuid() != 0:
        return "needs root"
    for program, package in (("mmdebstrap", "mmdebstrap"), ("systemd-nspawn", "systemd-container")):
        if shutil.which(program) is None:
            return f"{program} is not installed (Debian: apt install {package})"
    return ""


def make_tree(tree, *more):
    """Creates a minimal Debian root file system at the path `tree`, with the additional packages in `more`.

    Returns an error message if that fails, and otherwise an empty string.
    """
    # Tell dpkg to skip fsync, because these files need not survive a power loss.
    options = ["--variant=minbase", f"--include={','.join((PACKAGES, *more))}", "--dpkgopt=force-unsafe-io"]
    if RELEASE == "noble":
        options += ["--components=main,universe", "--include=apt"]
    command = ["mmdebstrap", "-q", *options, RELEASE, str(tree)]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=600)
    return f"no Debian can be made here: {done.stderr.strip()[-200:]}" if done.returncode else ""


class Container:
    """A running container, in which a test runs commands as root. `leader` is the pid of the container's systemd."""

    def __init__(self, leader):
        self.leader = leader
        self.root = Path(f"/proc/{leader}/root")

    def run(self, *words, check=True):
        """Runs a command in the container, and returns its standard output. With `check`, the command must succeed."""
        enter_container = ["nsenter", "-t", str(self.leader), "-a"]
        set_environment = ["env", "-i", CONTAINER_PATH, "DEBIAN_FRONTEND=noninteractive"]
        command = [*enter_container, *set_environment, *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=300)
        assert not check or done.returncode == 0, done.stdout + done.stderr + self.log()
        return done.stdout

    def typed(self, *lines):
        """Runs `lines` as commands of one shell in the container, and returns their output. Every line must succeed.

        The lines are joined with `&&`, because `sh -e` would ignore a failure of `a` in a line of the form `a && b`.
        """
        return self.run("sh", "-c", " &&\n".join((SUDO, *lines)))

    def log(self):
        return self.run("journalctl", "-u", "shoal", check=False)

    def shoal(self, *words):
        return self.run("shoal", *words)

    def python_series(self):
        """Returns the version of the distribution's Python, such as "3.11"."""
        return self.run("/usr/bin/python3", "-c", "import sysconfig; print(sysconfig.get_python_version())").strip()

    def property(self, name, unit="shoal"):
        """Returns the value of a systemd unit's property, such as "ActiveState"."""
        return self.run("systemctl", "show", "-p", name, "--value", unit).strip()

    def eventually(self, holds, what):
        """Polls `holds()` until it returns a true value, and returns that value.

        After a timeout, fails with the description `what` and the agent's journal.
        """
        deadline = time.monotonic() + PATIENCE
        while time.monotonic() < deadline:
            if answer := holds():
                return answer
            time.sleep(0.1)
        raise AssertionError(f"{what} did not come to hold:\n{self.log()}")

    def is_active(self, unit="shoal"):
        return self.property("ActiveState", unit) == "active"


@contextlib.contextmanager
def booted(tree, log, *options):
    """Boots a container from the root file system `tree`, yields it as a `Container`, and kills it afterwards.

    The container's file changes are kept in memory only, and its console output goes to the file `log`. `options` are
    passed to systemd-nspawn. Without options, the container gets a private network.
    """
    command = ["systemd-nspawn", "-q", "-D", str(tree), "--volatile=overlay", "--boot", "--register=no", "--keep-unit"]
    # Stop the container with SIGKILL. Its files are discarded, so its services need no orderly shutdown.
    command.append("--kill-signal=SIGKILL")
    options = options or ("--private-network",)
    with log.open("wb") as output, _temporary_cgroup() as enter:
        process = subprocess.Popen(
            [*enter, *command, *FLAGS, *options],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            yield Container(_wait_for_boot(process, log))
        finally:
            # Ask systemd-nspawn to stop the container, and kill systemd-nspawn if that takes too long.
            process.send_signal(signal.SIGTERM)
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(20)


@contextlib.contextmanager
def _temporary_cgroup():
    """Creates a temporary cgroup for one container, and yields a command prefix that runs a command in that cgroup.

    If two containers shared a cgroup, each systemd would mistake the other container's services for its own.
    """
    parents = _own_cgroup_directories()
    name = f"shoal-test-{uuid.uuid4().hex[:8]}"
    cgroups = [parent / name for parent in parents if os.access(parent, os.W_OK)]
    for cgroup in cgroups:
        cgroup.mkdir()
    try:
        join_cgroups = "".join(f"echo $$ >{shlex.quote(str(cgroup))}/cgroup.procs; " for cgroup in cgroups)
        yield "sh", "-ec", f'{join_cgroups}exec "$@"', "sh"
    finally:
        for cgroup in cgroups:
            for folder, _, _ in os.walk(cgroup, topdown=False):
                with contextlib.suppress(OSError):
                    Path(folder).rmdir()


def _own_cgroup_directories():
    """Returns this process's directories under /sys/fs/cgroup: for cgroup v2, and for systemd's v1 hierarchy if any."""
    # Each line of /proc/self/cgroup has the form ID:CONTROLLERS:PATH. CONTROLLERS is empty for cgroup v2.
    own_paths = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    has_cgroup_v1 = "name=systemd" in own_paths
    mount_names = {"": "unified", "name=systemd": "systemd"} if has_cgroup_v1 else {"": ""}
    return [
        Path(f"/sys/fs/cgroup/{mount_name}{own_paths[controllers]}")
        for controllers, mount_name in mount_names.items()
        if controllers in own_paths
    ]


def _wait_for_boot(process, log):
    """Waits until a container has booted, and returns the pid of its systemd.

    `process` is the systemd-nspawn process, and `log` is the file with its output. Skips the test if the process exits.
    """
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    deadline = time.monotonic() + PATIENCE
    while time.monotonic() < deadline:
        if process.poll() is not None:
            pytest.skip(f"no container can run here: {log.read_text(errors='replace').strip()[-200:]}")
        child_pids = children.read_text().split()
        if child_pids and _has_booted(child_pids[0]):
            return int(child_pids[0])
        time.sleep(0.1)
    raise AssertionError(log.read_text(errors="replace"))


def _has_booted(leader):
    command = ["nsenter", "-t", leader, "-a", "systemctl", "is-system-running"]
    with contextlib.suppress(subprocess.TimeoutExpired):
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=5)
        return done.stdout.strip() in ("running", "degraded")
    return False

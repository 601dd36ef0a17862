"""A fake machine for tests of `--install`, which runs a shoal command as a systemd user unit.

systemctl, loginctl and the agent are fakes. Starting a unit forks a child process that runs the real command.
"""

import configparser
import contextlib
import gc
import os
import pwd
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from pathlib import Path
from types import SimpleNamespace

import pytest
from shoal.agent.cli import main
from shoal.agent.cli.installing import installer, running, unit
from shoal.agent.errors import Refused, Unreachable
from shoal.agent.jobs import INSTALLED_FLAG, publishing

# A shell script that fakes systemctl. It reads each property of the unit from a file in the folder `state`.
SYSTEMCTL = """#!/bin/sh
cd {root}
[ "$1 $XDG_RUNTIME_DIR ${{DBUS_SESSION_BUS_ADDRESS-none}}" = "--user {root}/run/user/{uid} none" ] || exit 9
[ -e state/manager ] || {{ echo Failed to connect to bus >&2; exit 1; }}
shift
[ $1 = show ] || echo "$*" >>state/calls
units=home/.config/systemd/user
case $1 in
    show) [ $2 != --value ] || cat state/${{3#*=}} ;;
    enable) mkdir -p $units/default.target.wants; ln -sf ../$2 $units/default.target.wants/ ;;
    stop) [ "$(cat state/LoadState state/ActiveState)" != not-foundinactive ] || {{ echo not loaded >&2; exit 5; }}
        [ ! -e state/pid ] || kill $(cat state/pid) ;;
esac
"""
LOGINCTL = """#!/bin/sh
cd {root}
[ "$*" = "--no-ask-password enable-linger ann" -a ! -e state/no-polkit ] || {{ echo Access denied >&2; exit 1; }}
touch state/linger state/manager
"""


class Clock:
    """A fake of the module `time`, whose `sleep` advances the clock without waiting.

    To schedule an event, a test sets `clock.at[time] = function`. `sleep` calls the function once the clock has reached
    that time.
    """

    tzset = staticmethod(time.tzset)

    def __init__(self):
        self.now = 1000.0
        self.at = {}

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        assert 0 < seconds <= 1, "a wait neither spins, nor keeps the user waiting"
        self.now += seconds
        assert self.now < 5000, "it waits for ever"
        for when in [when for when in self.at if when <= self.now]:
            self.at.pop(when)()


class Machine:
    """Stands in for a Linux machine with systemd, in tests that install a shoal command as a systemd user service.

    The machine's files are in the temporary folder `root`, and its user is "ann".

    Most tests install the command `shoal publish`, which announces a server to the cluster. No real server runs.
    """

    def __init__(self, root, capfd):
        """Creates the fake machine's folders and its fake systemctl and loginctl programs under `root`."""
        self.root = root
        self.home = root / "home"
        self.state = root / "state"
        self._capfd = capfd
        self.clock = Clock()
        # A test sets this path to None to simulate a machine without a running agent.
        self.agent_socket = "/run/shoal/api.sock"
        # The pid of the systemd unit's process, or None if the unit has not been started.
        self.pid = None
        for folder in ("bin", "etc", "home", "state", "run/systemd/system", f"run/user/{os.getuid()}"):
            (root / folder).mkdir(parents=True)
        for name, script in (("systemctl", SYSTEMCTL), ("loginctl", LOGINCTL)):
            (root / "bin" / name).write_text(script.format(root=root, uid=os.getuid()))
            (root / "bin" / name).chmod(0o755)
        # Give the machine the id "alpha".
        self.become("alpha")
        # Start with systemd's user manager running, lingering enabled, and no systemctl calls recorded.
        self.set(manager="", linger="", calls="")
        # Set the unit's properties, which `systemctl show` reports.
        self.set(Job="", LoadState="loaded", ActiveState="active", SubState="running")
        self.set(ExecMainStartTimestampMonotonic=int(self.clock.now * 1e6))

    def become(self, machine_id):
        """Changes the fake machine's /etc/machine-id, and kills the process of its systemd unit if one is running.

        The home directory stays the same. Tests use this to simulate a second machine that shares the home directory,
        as over NFS.
        """
        self.end_unit()
        self.id = machine_id
        (self.root / "etc/machine-id").write_text(f"{machine_id}\n")

    def set(self, **files):
        """Sets the state of the fake systemd. For example, `set(SubState="running")` sets that property of the unit.

        Each keyword is written to a file, which the fake systemctl reads. The value None deletes the file.
        """
        for name, text in files.items():
            if text is None:
                (self.state / name).unlink()
            else:
                (self.state / name).write_text(str(text))

    def server(self, port):
        """Stands in for the server that the installed command runs. Port 1 makes it fail, to simulate a broken install.

        A test may replace this method to simulate other failures.
        """
        print(f"tries {port}")
        if port == 1:
            raise Refused("no such server")

    def shoal(self, line):
        """Runs a `shoal` command line, and returns its exit code and stderr. Saves its stdout in `self.printed`."""
        code = main(line.split())
        self.printed, stderr = self._capfd.readouterr()
        return code, stderr

    def publish(self, port, more=""):
        """Runs `shoal publish docs --install` with this port and `more` flags. Returns (exit code, stderr)."""
        return self.shoal(f"publish docs --port {port} --install {more}")

    @property
    def calls(self):
        """The arguments of each systemctl command that has run so far, except for `systemctl show`."""
        return (self.state / "calls").read_text().splitlines()

    def folder(self, name="shoal-publish-docs"):
        """Returns the folder in which shoal stores the state of the systemd unit `name`."""
        return self.home / ".local/state/shoal/installed" / self.id / name

    def stored(self):
        """Returns the saved versions of the installed command, each as (value of `--port`, is on probation).

        A newly installed version is on probation: if it fails, shoal rolls it back.
        """
        return [(int(line.words[3]), line.is_trial) for line in unit.UserUnit(self.folder()).read_commands().lines]

    def files(self):
        """Returns the sorted relative paths of all files in the user's home directory."""
        return sorted(str(path.relative_to(self.home)) for path in self.home.rglob("*") if not path.is_dir())

    def unit_file(self, name="shoal-publish-docs"):
        parser = configparser.ConfigParser(interpolation=None)
        parser.read_string((self.home / f".config/systemd/user/{name}.service").read_text())
        return parser

    def start_unit(self, name="shoal-publish-docs"):
        """Starts or restarts the systemd unit `name`, by forking a child process that runs the installed command."""
        self.end_unit()

        def run_unit_process():
            """Sets up the forked child as systemd would, runs the installed command, and returns its exit code."""
            self.set(pid=os.getpid())
            os.umask(0o022)
            os.chdir(self.home)
            os.environ.clear()
            os.environ.update(PATH=f"{self.root}/bin:{os.defpath}", XDG_SESSION_ID="of systemd", ONLY_OF_SYSTEMD="")
            # Disable garbage collection before closing the inherited file descriptors. Files opened later reuse those
            # descriptor numbers, and collecting a stale Python file object would close one of the new files.
            gc.disable()
            os.closerange(3, 1024)
            journal_files = [(self.state / "journal").open("a") for _ in range(2)]
            sys.stdout, sys.stderr = journal_files
            try:
                return main([INSTALLED_FLAG, str(self.folder(name))])
            finally:
                # After the command has exited, the fake systemctl reports that the unit is waiting to be restarted.
                self.set(SubState="auto-restart")

        self.set(SubState="running")
        self.pid = forked(run_unit_process)

    def unit_exit_code(self):
        """Waits for the process of the systemd unit to exit, and returns its exit code."""
        pid, self.pid = self.pid, None
        code = exit_code(pid)
        self.set(pid=None)
        return code

    def end_unit(self):
        if self.pid is not None:
            os.kill(self.pid, signal.SIGKILL)
            os.waitpid(self.pid, 0)
            (self.state / "pid").unlink(missing_ok=True)
            self.pid = None

    def journal(self, awaited=""):
        """Waits until the systemd unit's output contains the text `awaited`, and returns the whole output."""
        path = self.state / "journal"
        wait_for(lambda: path.exists() and awaited in path.read_text())
        return path.read_text()


def wait_for(predicate):
    """Polls until the function `predicate` returns true, and fails after 10 seconds."""
    until = time.monotonic() + 10
    while not predicate():
        assert time.monotonic() < until
        time.sleep(0.005)


def forked(work):
    """Runs the function `work` in a forked child process, and returns the child's pid.

    The child's exit code is the function's result, or 99 if the function raises. SIGALRM kills the child after 10
    seconds.
    """
    if pid := os.fork():
        return pid
    code = 99
    try:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(10)
        code = work()
    except BaseException:  # noqa: BLE001 - the child must never return to pytest
        traceback.print_exc()
    finally:
        os._exit(code)


def exit_code(pid):
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


@pytest.fixture
def children():
    """Returns helper functions to fork a child process, to wait for its exit code, and to poll a condition."""
    return SimpleNamespace(forked=forked, exit_code=exit_code, wait_for=wait_for)


@pytest.fixture
def machine(monkeypatch, capfd):
    """Yields a fake systemd machine in a temporary folder, and patches shoal's installer to use that machine."""
    # Create the folder without `tmp_path`, because the path of a Unix socket must be short.
    root = Path(tempfile.mkdtemp(prefix="shoal-")).resolve()
    machine = Machine(root, capfd)

    def fake_subprocess_run(argv, **options):
        """Runs the command. After `systemctl --user restart`, also starts the unit's process, as systemd would."""
        result = subprocess.run(argv, **options)  # noqa: PLW1510 - the caller passes `check`
        if argv[2] == "restart":
            machine.start_unit(argv[-1].removesuffix(".service"))
        return result

    @contextlib.contextmanager
    def fake_client(_path, **_options):
        if machine.agent_socket is None:
            raise Unreachable("no agent here")
        yield SimpleNamespace(hello=dict, socket_path=_path or machine.agent_socket)

    @contextlib.contextmanager
    def fake_publish(_name, *, port, **_options):
        yield SimpleNamespace(wait=lambda: machine.server(port))

    def path_under_root(path):
        return Path(path if path.startswith(str(root)) else f"{root}{path}")

    monkeypatch.setenv("PATH", f"{root}/bin:{os.defpath}")
    # Set a wrong D-Bus address, to check that the installer removes the variable. The fake systemctl fails if the
    # variable is still set.
    monkeypatch.setenv("DBUS_SESSION_BUS_ADDRESS", "of another user, as after su")
    monkeypatch.chdir(root)
    monkeypatch.setattr(pwd, "getpwuid", lambda _: SimpleNamespace(pw_name="ann", pw_dir=str(machine.home)))
    monkeypatch.setattr(unit, "Path", path_under_root)
    monkeypatch.setattr(unit, "subprocess", SimpleNamespace(run=fake_subprocess_run))
    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr(installer, "is_linger_enabled", (machine.state / "linger").exists)
    monkeypatch.setattr(publishing, "publish", fake_publish)
    for module in (installer, running):
        monkeypatch.setattr(module, "Client", fake_client)
    for module in (installer, running, unit):
        monkeypatch.setattr(module, "time", machine.clock)
    yield machine
    machine.end_unit()
    shutil.rmtree(root)

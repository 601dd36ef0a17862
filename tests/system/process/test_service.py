"""The agent as a systemd service: the unit file, and the notify protocol of a real process."""

import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
UNIT = ROOT / "agent" / "service" / "shoal.service"
SERVICES = sorted((ROOT / "agent" / "service").glob("*.service"))
INSTALLED = "/opt/shoal/bin/shoal"


@pytest.fixture
def manager(directory):
    """Makes the socket on which a service manager receives notifications."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.bind(str(directory / "notify"))
        sock.settimeout(30)
        yield sock


@pytest.mark.parametrize("unit", SERVICES, ids=lambda unit: unit.name)
def test_each_unit_file_passes_systemd_analyze_verify_without_warnings(unit):
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        pytest.skip("systemd-analyze is not installed (Debian: apt install systemd)")
    # Warnings count as errors, because systemd ignores options that it does not know.
    done = subprocess.run([analyze, "verify", "--man=no", str(unit)], capture_output=True, text=True, check=False)
    ours = [line for line in (done.stdout + done.stderr).splitlines() if "shoal" in line]
    assert ours == []
    assert done.returncode == 0


# The queue is a user's unit, and its jobs would inherit any sandbox.
@pytest.mark.parametrize("unit", [unit for unit in SERVICES if unit.stem != "shoal-queue"], ids=lambda unit: unit.name)
def test_the_unit_has_a_good_security_score(unit):
    analyze = shutil.which("systemd-analyze")
    if analyze is None:
        pytest.skip("systemd-analyze is not installed (Debian: apt install systemd)")
    security = [analyze, "security", "--offline=true", "--no-pager"]
    done = subprocess.run([*security, str(unit)], capture_output=True, text=True, check=False)
    if "Unknown" in done.stderr or "unrecognized" in done.stderr:
        pytest.skip("this systemd-analyze does not judge files (systemd 250 does)")
    level = re.search(r"Overall exposure level for \S+: ([0-9.]+)", done.stdout)
    assert level is not None, done.stderr
    assert float(level.group(1)) <= 2.0


def test_unit_file_uses_the_systemd_state_and_runtime_directories():
    lines = UNIT.read_text().splitlines()
    assert "StateDirectory=shoal" in lines
    assert "RuntimeDirectory=shoal" in lines
    assert "Environment=SHOAL_NODE_STATE_DIR=%S/shoal" in lines


def test_unit_file_starts_the_program_that_the_install_guide_installs():
    lines = [line.partition("#")[0].strip() for line in (ROOT / "docs/start/install.md").read_text().splitlines()]
    directory = INSTALLED.removesuffix("/bin/shoal")
    unit = UNIT.read_text()
    for line in (
        f"sudo python3 -m venv {directory} && sudo {directory}/bin/pip install .",
        "sudo shoal system install",
        "sudo shoal init",
    ):
        assert line in lines
    (user,) = (line.split()[1] for line in (UNIT.parent / "shoal.sysusers").read_text().splitlines() if line[0] == "u")
    assert f"User={user}\nGroup={user}\n" in unit
    assert "ExecStart=/usr/bin/env shoal run\n" in unit
    path = next(line for line in unit.splitlines() if line.startswith("Environment=PATH="))
    assert path.endswith(f":{directory}/bin")


def test_agent_sends_ready_watchdog_and_stopping_notifications_to_systemd(agents, manager):
    agent = agents("one").start(NOTIFY_SOCKET=manager.getsockname(), WATCHDOG_USEC="200000")
    first = manager.recv(4096)
    assert first.startswith(b"READY=1\nSTATUS=one on 127.0.0.1:")
    assert agent.status()["name"] == "one", "an agent that reports READY answers calls"
    assert [manager.recv(4096) for _ in range(3)] == [b"WATCHDOG=1"] * 3
    assert agent.stop() == 0
    rest = []
    while b"STOPPING=1" not in rest:
        rest.append(manager.recv(4096))


@pytest.mark.root
@pytest.mark.parametrize("is_service", [True, False])
def test_only_a_service_locks_itself_in_ram(agents, manager, is_service):
    """Root may lock any amount. The unit's user needs the limit, which a container may be unable to raise."""
    assert "\nLimitMEMLOCK=infinity\n" in UNIT.read_text()
    agent = agents("one").start(**{"NOTIFY_SOCKET": manager.getsockname()} if is_service else {}).ready()
    if is_service:
        assert manager.recv(4096).startswith(b"READY=1")
    locked_kb = Path(f"/proc/{agent.process.pid}/status").read_text().partition("VmLck:")[2].split()[0]
    assert (int(locked_kb) > 0) == is_service


@pytest.mark.root
@pytest.mark.parametrize(("limit", "is_locked"), [("resource.RLIM_INFINITY", True), (1, True), (1 << 40, False)])
def test_later_pages_are_locked_only_if_no_limit_can_make_their_allocation_fail(limit, is_locked):
    """The limit is only reported, because a container may be unable to raise it. Root is exempt from the real one."""
    program = f"""
import mmap, resource
from shoal.agent.daemon.footprint import lock_used_pages_in_ram
resource.getrlimit = lambda _: ({limit}, {limit})
def kb(name): return int(open("/proc/self/status").read().partition(name)[2].split()[0])
lock_used_pages_in_ram()
locked, resident = kb("VmLck:"), kb("VmRSS:")
later = mmap.mmap(-1, 64 << 20)
print(locked > 0, kb("VmLck:") - locked > 60_000, kb("VmRSS:") - resident > 60_000)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == f"True {is_locked} False\n"


def test_agent_creates_its_socket_in_the_systemd_runtime_directory(directory, agents, shoal):
    agent = agents("one", api={"socket": ""})
    agent.socket = directory / "run" / "api.sock"
    agent.start(RUNTIME_DIRECTORY=str(directory / "run")).ready()
    assert shoal("status", "-o", "name", agent=agent).stdout == "one\n"


def test_socket_activated_agent_leaves_the_socket_file_in_place_when_it_stops(agents):
    activate = shutil.which("systemd-socket-activate")
    if activate is None:
        pytest.skip("systemd-socket-activate is not installed (Debian: apt install systemd)")
    agent = agents("one")
    agent.within = (activate, "--listen", str(agent.socket))
    agent.start().ready()
    made = agent.socket.stat().st_ino
    agent.stop()
    assert agent.socket.stat().st_ino == made

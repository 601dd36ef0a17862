"""A running agent detects its machine again: by command, by signal, under a service manager and on a terminal."""

import os
import pty
import signal
import socket
import subprocess
import sys
import time

import pytest

from tests.deadlines import PATIENCE


@pytest.fixture
def one(agents):
    return agents("one", labels={"rack": 7}, detect={"enabled": False}).start().ready()


def labels_of(agent, name="one"):
    return agent.rows()[name]["labels"]


def test_reload_applies_new_config_labels_and_gossips_them_to_other_nodes(agents, cluster, shoal, eventually):
    one, two = cluster("one", "two")
    one.configure({"labels": {"rack": 8, "zone": "a"}, "gossip": {"cluster": "elsewhere"}})
    done = shoal("reload", agent=one)
    assert (done.returncode, done.stdout) == (0, "+ rack = 8\n+ zone = a\n")
    assert "take effect only after a restart" in done.stderr
    assert "gossip.cluster" in done.stderr
    eventually(lambda: labels_of(two).get("zone") == "a", "the label on the other node")
    assert one.status()["cluster"] == "shoal"


def test_reload_with_an_invalid_config_fails_and_keeps_the_old_labels(one, shoal):
    before = labels_of(one)
    one.config.write_text(one.config.read_text() + "[gossyp]\nx = 1\n")
    done = shoal("reload", agent=one)
    assert done.returncode == 78
    assert "unknown section [gossyp]" in done.stderr
    assert labels_of(one) == before
    one.send(signal.SIGHUP)
    assert one.status()["name"] == "one"


def test_sighup_reloads_the_config_and_notifies_systemd(agents, directory, eventually):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(directory / "notify"))
        manager.settimeout(30)
        agent = agents("one").start(NOTIFY_SOCKET=manager.getsockname())
        assert manager.recv(4096).startswith(b"READY=1")
        agent.configure({"labels": {"zone": "a"}})
        before = time.monotonic_ns() // 1000
        agent.send(signal.SIGHUP)
        reloading, since = manager.recv(4096).split(b"\nMONOTONIC_USEC=")
        assert reloading == b"RELOADING=1"
        assert before <= int(since) <= time.monotonic_ns() // 1000
        assert manager.recv(4096).startswith(b"READY=1")
        assert labels_of(agent)["zone"] == "a"
        assert agent.process.poll() is None


def test_sighup_warns_only_about_changed_settings_that_need_a_restart(one, eventually):
    one.configure({"labels": {"rack": 8}})
    one.send(signal.SIGHUP)
    eventually(lambda: labels_of(one).get("rack") == 8, "the new label")
    one.configure({"gossip": {"cluster": "elsewhere"}})
    one.send(signal.SIGHUP)
    eventually(lambda: "agent.needs_restart" in one.output(), "the warning")
    [line] = [line for line in one.output().splitlines() if "agent.needs_restart" in line]
    assert "warning" in line
    assert "gossip.cluster" in line


def test_agent_applies_the_latest_config_after_a_burst_of_sighups(one, eventually):
    for _ in range(50):
        one.send(signal.SIGHUP)
    one.configure({"labels": {"rack": 9}})
    one.send(signal.SIGHUP)
    eventually(lambda: labels_of(one).get("rack") == 9, "the last configuration to be in use")
    assert one.stop() == 0


def on_a_terminal(agent, environment, *, ignoring=False):
    """Runs an agent on a new terminal, with `ignoring` as nohup does. Returns its process id and the terminal."""
    command = [sys.executable, "-m", "shoal.agent.cli", "run", "--config", str(agent.config)]
    child, terminal = pty.fork()
    if child == 0:
        signal.signal(signal.SIGHUP, signal.SIG_IGN if ignoring else signal.SIG_DFL)
        os.execve(command[0], command, environment)
    return child, terminal


def has_ended(child):
    """Returns True when the child process has ended, but does not reap it."""
    return os.waitid(os.P_PID, child, os.WEXITED | os.WNOHANG | os.WNOWAIT) is not None


def test_agent_exits_when_its_terminal_closes(agents, eventually, clean_environment):
    agent = agents("one")
    child, terminal = on_a_terminal(agent, clean_environment())
    try:
        eventually(agent.status, "the start")
        agent.configure({"labels": {"zone": "a"}})
        os.kill(child, signal.SIGHUP)
        eventually(lambda: labels_of(agent).get("zone") == "a", "a reload, because the terminal still exists")
        os.close(terminal)
        eventually(lambda: has_ended(child), "the agent to end with its terminal")
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def test_agent_under_nohup_keeps_running_when_its_terminal_closes(agents, eventually, clean_environment):
    agent = agents("one")
    child, terminal = on_a_terminal(agent, clean_environment(), ignoring=True)
    try:
        eventually(agent.status, "the start")
        agent.configure({"labels": {"zone": "a"}})
        os.close(terminal)
        eventually(lambda: labels_of(agent).get("zone") == "a", "a reload instead of a stop")
    finally:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def test_status_shows_free_disk_space_and_each_command_shows_a_detection_warning_once(
    agents, directory, shoal, eventually
):
    labels = directory / "labels.d"
    labels.mkdir()
    (labels / "site").write_text("site/rack=7\nno label at all\n")
    (labels / "site").chmod(0o644)
    agent = agents(
        "one", detect={"enabled": True, "labels_dir": str(labels), "probes_dir": "", "disk_paths": [str(directory)]}
    )
    agent.start().ready()
    status = eventually(lambda: agent.status()["disk_free_mb"] and agent.status(), "free space")
    assert set(status["disk_free_mb"]) == {str(agent.state), str(directory)}
    assert all(amount > 0 for amount in status["disk_free_mb"].values())
    told = [warning for warning in status["warnings"] if str(labels) in warning]
    assert len(told) == 1
    for command in (("status",), ("show", "one")):
        assert shoal(*command, agent=agent).stdout.count(told[0]) == 1
    shoal("reload", agent=agent)
    assert agent.output().count(str(labels / "site")) == 1, "logged once"
    done = shoal("detect", "--config", agent.config)
    assert done.stderr.count(told[0]) == 1
    assert "site/rack" in done.stdout


def test_detect_prints_labels_in_kubernetes_format(shoal):
    done = subprocess.run(
        [sys.executable, "-m", "shoal.agent.cli", "detect", "--as", "k8s-labels"],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    )
    lines = done.stdout.splitlines()
    assert "shoal/os=linux" in lines
    assert all(len(line.partition("=")[2]) <= 63 for line in lines)


def test_sighup_recreates_a_deleted_api_socket(agents, eventually):
    """As when systemd-tmpfiles deletes the socket of a running agent."""
    one = agents("one").start().ready()
    with one.client() as kept:
        node = kept.call("status")["node_id"]
        one.socket.unlink()
        one.socket.with_name(one.socket.name + ".lock").unlink()
        one.send(signal.SIGHUP)
        assert eventually(one.status, "the socket")["node_id"] == node
        assert kept.call("status")["node_id"] == node, "open connections are kept"
    assert "api.socket_bound_again" in one.output()
    assert one.stop() == 0
    assert not one.socket.exists()


CTRL_C_IN_AN_IMPORT = """
import signal, sys
from shoal.agent.cli import main

def interrupt(event, details):
    if event == "import" and details[0] == sys.argv[1]:
        signal.raise_signal(signal.SIGINT)

sys.addaudithook(interrupt)
sys.exit(main(sys.argv[2:]))
"""


@pytest.mark.parametrize("importing", ["shoal.agent.config.settings", "trio"])
def test_ctrl_c_during_the_imports_is_not_lost(agents, clean_environment, importing):
    command = [sys.executable, "-c", CTRL_C_IN_AN_IMPORT, importing, "run", "--config", agents("one").config]
    done = subprocess.run(
        command, env=clean_environment(), capture_output=True, text=True, check=False, timeout=PATIENCE
    )
    assert (done.returncode, done.stderr) == (130, "")

"""A service on a warm pool, behind aiohttp and under systemd, is updated node by node while clients write to it."""

import contextlib
import json
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pages
import pytest
from debian_container import booted

pytestmark = [pytest.mark.root, pytest.mark.big]

NAMES = "alpha", "beta", "gamma"
(HOST,) = pages.left_to(__file__, "docs/guides/own-runtime.md")
UNIT = """
[Service]
User=chat
ExecStart=/opt/shoal/bin/python /opt/chat/chat.py {role}
Environment=PYTHONPATH=/opt/libraries
TimeoutStopSec=120
"""


@pytest.fixture
def machines(debian_tree, debian_package, network, tmp_path):
    """Boots a cluster whose machines share the folders /opt/libraries, with aiohttp, and /srv/chat, for the state."""
    libraries, state = tmp_path / "libraries", tmp_path / "state"
    libraries.mkdir()
    state.mkdir()
    state.chmod(0o777)
    with contextlib.ExitStack() as running:
        machines = {}
        for name in NAMES:
            options = f"--bind-ro={libraries}:/opt/libraries", f"--bind={state}:/srv/chat"
            namespace = f"--network-namespace-path=/run/netns/{network.host(name).namespace}"
            machine = machines[name] = running.enter_context(
                booted(debian_tree, tmp_path / f"{name}.log", *options, namespace)
            )
            machine.run("hostname", name)
            shutil.copy(debian_package, machine.root / "shoal.deb")
            machine.run("dpkg", "--install", "/shoal.deb")
            machine.run("useradd", "--groups", "shoal", "chat")
            joining = ("--join", machines["alpha"].shoal("invite").split()[-1]) if len(machines) > 1 else ()
            machine.shoal("init", *joining)
            for role in "member", "gateway", "clients":
                (machine.root / f"etc/systemd/system/{role}.service").write_text(UNIT.format(role=role))
        series = machine.run("/opt/shoal/bin/python", "-c", "import sys; print(*sys.version_info[:2], sep='.')").strip()
        install = ["install", "--quiet", "--only-binary=:all:", "--python-version", series, "--target", libraries]
        subprocess.run([sys.executable, "-m", "pip", *install, "aiohttp"], check=True)
        yield machines


def install(machine, version):
    program = Path(__file__).with_name("chat.py").read_text()
    program = program.replace("VERSION = 0", f"VERSION = {version}").replace("host = None", HOST.text)
    (machine.root / "opt/chat").mkdir(exist_ok=True)
    (machine.root / "opt/chat/chat.py").write_text(program)


def listing(machine):
    return json.loads(machine.run("shoal", "workers", "chat", "-o", "json", check=False) or "{}")


def is_balanced(machine):
    slots = Counter((row["node"], row["state"]) for row in listing(machine).get("workers", ()))
    return slots == {(name, "ready"): 2 for name in NAMES}


def test_an_update_node_by_node_fails_no_request_and_loses_no_write(machines, tmp_path):
    alpha = machines["alpha"]
    for machine in machines.values():
        install(machine, 1)
        machine.run("systemctl", "start", "member")
    alpha.eventually(lambda: is_balanced(alpha), "two slots each")
    alpha.run("systemctl", "start", "gateway", "clients")
    alpha.eventually((tmp_path / "state/writing").exists, "a reply in each room")

    for machine in machines.values():
        install(machine, 2)
        machine.run("systemctl", "restart", "member")
        alpha.eventually(lambda: len(listing(alpha)["supervisors"]) == len(NAMES), "the updated member")
    alpha.eventually(lambda: is_balanced(alpha), "two slots each, after the update")
    alpha.run("systemctl", "stop", "clients")
    logs = ""
    for machine in machines.values():
        logs += machine.run("journalctl", "-u", "member", "-u", "gateway", "-u", "clients")
        assert machine.property("Result", "member") == "success", logs
    assert "Traceback" not in logs

    rooms = json.loads((tmp_path / "state/replies.json").read_text())
    stall_s = max(reply["seconds"] for replies in rooms.values() for reply in replies)
    print(f"{sum(map(len, rooms.values()))} requests; the slowest took {stall_s:.2f} s")
    for replies in rooms.values():
        assert {reply["status"] for reply in replies} == {200}
        assert [reply["count"] for reply in replies] == list(range(1, len(replies) + 1))
        assert (replies[0]["version"], replies[-1]["version"]) == (1, 2)
    # No request has waited for a model. tests/bench/pool.py measures the stall.
    assert stall_s < 8

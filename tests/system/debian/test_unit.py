"""The systemd unit in a Debian container, with shoal installed as docs/start/install.md says.

Takes about a minute.
"""

import json
import shutil
import time
from pathlib import Path

import pages
import pytest
import pythons
import releases
from debian_container import booted
from shoal.agent import __version__

ROOT = Path(__file__).parents[3]
HOOKS = {"quick": "#!/bin/sh\necho hook-ran=true\n", "slow": "#!/bin/sh\nsleep 60\n"}
# The container has no network, and pip writes into the clone.
OFFLINE = "export PIP_NO_INDEX=1 PIP_FIND_LINKS=/given/wheels PATH=/opt/python/bin:$PATH"
IN_A_CLONE = (OFFLINE, "cp -r /given/clone ~", "cd ~/clone")
SERVE = '[ $1 != broken ] || { echo no such model; exit 3; }; exec python3 -m http.server "$SHOAL_PORT"'

# The first test also installs Debian, for which `make_tree` allows 10 minutes.
pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]


def install(debian):
    """Installs shoal by the manual's lines for systems without a package."""
    as_root, _ = pages.left_to(__file__, "docs/start/install.md")
    debian.typed("export HOME=/root", *IN_A_CLONE, *as_root.commands)
    hooks, labels = debian.root / "etc/shoal/probes.d", debian.root / "etc/shoal/labels.d"
    for name, text in HOOKS.items():
        (hooks / name).write_text(text)
        (hooks / name).chmod(0o755)
    (labels / "rack").write_text("rack=7\n")


@pytest.fixture(scope="module")
def given(debian_tree, tmp_path_factory):
    """The options of a container with a clone and all wheels in /given, and the running Python in /opt/python."""
    directory = tmp_path_factory.mktemp("given")
    directory.chmod(0o755)
    ignored = shutil.ignore_patterns(".*", "build", "dist", "__pycache__", "*.egg-info", "tests")
    shutil.copytree(ROOT, directory / "clone", ignore=ignored)
    pythons.download_wheels(directory / "wheels", "-r", pythons.LOCK_FILE)
    python = pythons.for_tree(debian_tree, directory)
    return "--private-network", f"--bind-ro={directory}:/given", f"--bind-ro={python}:/opt/python"


@pytest.fixture(scope="module")
def debian(debian_tree, given, tmp_path_factory):
    with booted(debian_tree, tmp_path_factory.mktemp("unit") / "log", *given) as container:
        install(container)
        yield container


def test_hardened_systemd_unit_detects_the_hardware_and_enforces_access_levels(debian):
    debian.run("systemctl", "enable", "--now", "shoal")
    assert debian.property("StatusText").endswith("on 127.0.0.1:7931")
    begun, ready = (int(debian.property(f"{of}TimestampMonotonic")) for of in ("ExecMainStart", "ActiveEnter"))
    assert ready - begun < 5e6, "readiness does not wait for the slow hook"
    debian.eventually(lambda: "hook-ran" in debian.shoal("show", "-o", "json"), "the label of the quick hook")
    row = json.loads(debian.shoal("show", "-o", "json"))
    labels = row.get("node", row)["labels"]
    assert labels["rack"] == 7
    alone = ["setpriv", "--reuid=shoal", "--regid=shoal", "--clear-groups", "shoal", "detect", "-o", "json"]
    found = json.loads(debian.run(*alone))
    outside = {key: value for key, value in found["labels"].items() if key not in ("hook-ran", "rack")}
    inside = {key: labels.get(key) for key in outside}
    assert inside == outside, "the rules of the unit do not restrict detection"
    assert debian.run("stat", "-c", "%a %U", "/var/lib/shoal/identity.json") == "600 shoal\n"
    entry = json.loads(
        debian.run("journalctl", "-t", "shoal", "SHOAL_EVENT=agent.ready", "-o", "json").splitlines()[-1]
    )
    assert (entry["_SYSTEMD_UNIT"], entry["PRIORITY"], entry["SHOAL_ADDRESS"]) == (
        "shoal.service",
        "6",
        "127.0.0.1:7931",
    )
    assert entry["MESSAGE"].startswith("agent.ready address=")
    level = debian.run("systemd-analyze", "security", "--no-pager", "shoal").splitlines()[-1]
    assert float(level.split(":")[1].split()[0]) <= 2.0


def test_without_a_key_the_sandboxed_agent_admits_the_agents_of_its_group_only(debian):
    debian.typed("systemctl start shoal", "useradd -G shoal inside", "useradd outside")
    for user in ("inside", "outside"):
        agent = (
            f"shoal run --config /dev/null --no-detect --socket none --bind 127.0.0.1:0 --join 127.0.0.1 --name {user}"
        )
        debian.typed(f"systemd-run -u {user} --uid={user} {agent}")
    debian.eventually(lambda: "agent.user_refused" in debian.run("journalctl", "-u", "shoal"), "the refusal")
    debian.eventually(lambda: "inside" in debian.shoal("members", "-q"), "the member of the group")
    assert "outside" not in debian.shoal("members", "-q")
    debian.run("systemctl", "stop", "inside", "outside")
    debian.shoal("forget", "inside")


def test_the_sandbox_shows_the_memory_of_the_container_and_not_of_its_host(debian):
    """A plain file stands in for the one that lxcfs mounts."""
    (debian.root / "run/meminfo").write_text("MemTotal: 2097152 kB\nMemAvailable: 1048576 kB\n")
    debian.typed("mount --bind /run/meminfo /proc/meminfo", "systemctl restart shoal")
    try:
        assert json.loads(debian.shoal("find", "ram_mb=2048", "-o", "json"))["nodes"]
    finally:
        debian.typed("umount /proc/meminfo", "systemctl restart shoal")


def test_a_users_supervisor_is_installed_updated_and_rolled_back(debian):
    """`tests/system/queue/test_systemd.py` adds logouts, reboots and a second machine."""

    def as_eva(script):
        return debian.run("runuser", "-u", "eva", "--", "sh", "-c", f"exec 2>&1; cd; {script}; echo exit $?")

    def install(word):
        return as_eva(f"shoal supervise web --install --count 1 --cpus 0.1 -- sh serve {word}")

    def listed(kind):
        rows = json.loads(debian.shoal("workers", "-o", "json"))[kind]
        return {row["instance"]: row["labels"].get("shoal.revision") for row in rows if row["state"] == "ready"}

    debian.typed("systemctl start shoal", "useradd -m -G shoal eva", "loginctl enable-linger eva")
    (debian.root / "home/eva/serve").write_text(SERVE)
    assert install("first").endswith("journalctl --user -u shoal-supervise-web\nexit 0\n")
    assert install("second").endswith("exit 0\n")
    debian.eventually(lambda: [*listed("workers").values()] == [2], "the end of the first worker")
    second, told = listed("workers"), install("broken")
    assert "no such model" in told
    assert told.endswith("returns to its earlier line\nexit 1\n")
    debian.eventually(lambda: [*listed("supervisors").values()] == [2], "the earlier line")
    assert listed("workers") == second, "two restarts of the unit have spared the worker"
    assert as_eva("shoal supervise web --uninstall --count 0").endswith("exit 0\n")
    assert (listed("workers"), debian.run("find", "/home/eva", "-name", "shoal-supervise*")) == ({}, "")


@pytest.mark.long
def test_group_member_can_run_jobs_although_the_systemd_sandbox_forbids_chown(debian):
    debian.run("systemctl", "start", "shoal")
    member = ["setpriv", "--reuid=1000", "--regid=1000", "--groups=shoal"]
    assert debian.run(*member, "shoal", "exec", "--", "echo", "ran") == "ran\n"


@pytest.mark.long
def test_unit_runs_nvidia_smi_outside_the_sandbox_and_starts_even_if_nvidia_smi_fails(debian):
    program = debian.root / "usr/bin/nvidia-smi"
    program.write_text("#!/bin/sh\nmknod /dev/nvidia0 c 1 3\necho ran >> /run/nvidia-smi\nexit 9\n")
    program.chmod(0o755)
    for _ in range(2):
        debian.run("systemctl", "restart", "shoal")
    assert debian.run("cat", "/run/nvidia-smi", "/dev/nvidia0") == "ran\n"
    debian.run("rm", "/usr/bin/nvidia-smi", "/dev/nvidia0")


@pytest.mark.long
def test_the_journal_shows_who_changed_what_and_the_events_of_a_node(debian):
    debian.run("systemctl", "start", "shoal")
    debian.shoal("labels", "set", "rack-row=9")
    found = debian.run("journalctl", "SHOAL_EVENT=api.write", "SHOAL_CALL=labels_set", "-o", "json").splitlines()
    assert json.loads(found[-1])["SHOAL_UID"] == "0"
    other = ["shoal", "run", "--socket", "/run/other.sock", "--bind", "127.0.0.1:7941", "--join", "127.0.0.1:7931"]
    debian.run("systemd-run", "-u", "other", *other, "--name", "other", "--no-detect")
    joined = ("journalctl", "SHOAL_EVENT=node.joined", "SHOAL_NAME=other", "-o", "cat")
    debian.eventually(lambda: debian.run(*joined), "the log line of the join")
    debian.run("systemctl", "kill", "-s", "KILL", "other")
    failed = ("journalctl", "-p", "warning", "SHOAL_EVENT=node.failed", "SHOAL_NAME=other", "-o", "cat")
    debian.eventually(lambda: debian.run(*failed), "the log line of the failure")


@pytest.mark.long
def test_systemd_restarts_the_agent_after_sigkill_but_not_after_shoal_leave(debian):
    debian.run("systemctl", "start", "shoal")
    before = debian.property("MainPID")
    debian.run("kill", "-KILL", before)
    debian.eventually(lambda: debian.property("MainPID") not in (before, "0") and debian.is_active(), "the restart")
    debian.shoal("leave")
    debian.eventually(lambda: debian.property("ActiveState") == "inactive", "the end of the unit")
    time.sleep(2)
    assert debian.property("ActiveState") == "inactive"


@pytest.mark.long
def test_systemd_restarts_the_agent_after_temporary_errors_but_not_after_permanent_errors(debian):
    broken = ["sh", "-c", "printf '[gossyp]\\nx = 1\\n' > /etc/shoal/shoal.toml"]
    debian.run(*broken)
    debian.run("systemctl", "start", "shoal", check=False)
    assert debian.property("ExecMainStatus") == "78"
    assert debian.property("ActiveState") == "failed"
    debian.run("rm", "/etc/shoal/shoal.toml")
    held = ["systemd-run", "-u", "holder", "--uid=shoal", "shoal", "run", "--socket", "/tmp/other.sock", "--no-detect"]
    debian.run(*held)
    debian.eventually(lambda: "7931" in debian.run("ss", "-Hlun"), "the port")
    debian.run("systemctl", "reset-failed", "shoal")
    debian.run("systemctl", "start", "--no-block", "shoal")
    debian.eventually(lambda: int(debian.property("NRestarts")) > 6, "more restarts than systemd's usual limit")
    debian.run("systemctl", "stop", "holder")
    debian.eventually(debian.is_active, "the start")


@pytest.mark.long
def test_an_unplugged_network_holds_up_neither_the_start_nor_local_answers(debian):
    settings = debian.root / "etc/shoal/shoal.toml"
    settings.write_text("[gossip]\nbind = '198.51.100.7'\nallow_plaintext = true\n")
    debian.run("systemctl", "restart", "shoal")
    assert json.loads(debian.shoal("find", "cpu_count>=1", "-o", "json"))["nodes"]
    assert "198.51.100.7:7931 cannot be used" in debian.property("StatusText")
    debian.run("ip", "address", "add", "198.51.100.7/32", "dev", "lo")
    debian.eventually(lambda: "198.51.100.7:7931" in debian.shoal("members"), "the gossip address")
    settings.unlink()
    debian.run("systemctl", "restart", "shoal")


@pytest.mark.long
def test_service_loads_the_gossip_key_from_the_systemd_credential_store(debian):
    debian.run("mkdir", "-p", "/etc/credstore")
    debian.run("shoal", "keys", "gen", "--out", "/etc/credstore/gossip.key")
    debian.run("systemctl", "restart", "shoal")
    assert "in use" in debian.shoal("keys")


@pytest.mark.long
def test_shoal_online_unit_becomes_active_only_after_a_second_node_joins(debian):
    debian.run("systemctl", "start", "--no-block", "shoal-online")
    debian.eventually(lambda: debian.property("ActiveState", "shoal-online") == "activating", "the unit to wait")
    time.sleep(1)
    assert not debian.is_active("shoal-online"), "a single node is no cluster"
    second = ["systemd-run", "-u", "second", "-p", "LoadCredential=gossip.key", "--uid=shoal", "shoal", "run"]
    debian.run(
        *second, "--socket", "/tmp/second.sock", "--bind", "127.0.0.1:0", "--join", "127.0.0.1", "--no-detect",
        "--name", "second",
    )  # fmt: skip
    debian.eventually(lambda: debian.is_active("shoal-online"), "the cluster")
    debian.run("systemctl", "stop", "second")
    debian.run("systemctl", "restart", "shoal")
    debian.eventually(lambda: not debian.is_active("shoal-online"), "the unit to end with the agent")


@pytest.mark.long
def test_switching_between_agent_only_and_with_jobs_does_not_restart_the_agent(debian):
    debian.run("systemctl", "enable", "--now", "shoal")
    agent = debian.property("MainPID", "shoal")
    debian.shoal("system", "install", "--agent-only")
    units = debian.run("systemctl", "list-units", "--all", "shoal*")
    assert "shoal-shutdown" not in units
    assert "shoal-stay-up" not in units
    debian.shoal("system", "install", "--with-jobs")
    debian.eventually(lambda: debian.is_active("shoal-shutdown"), "the unit's start")
    assert "given.mount" in debian.property("After", "shoal-stay-up.target")
    assert debian.property("MainPID", "shoal") == agent


@pytest.mark.long
def test_uninstall_removes_the_services_and_keeps_the_files_of_the_administrator(debian):
    debian.run("systemctl", "enable", "--now", "shoal")
    debian.run("sh", "-c", "printf '[log]\\nlevel = \"debug\"\\n' > /etc/shoal/shoal.toml")
    told = debian.shoal("system", "uninstall")
    assert "ran        systemctl disable --now" in told
    assert debian.run("systemctl", "is-active", "shoal", check=False) == "inactive\n"
    assert "shoal" not in debian.run("systemctl", "list-unit-files", "--no-pager")
    assert not debian.is_active("shoal-shutdown")
    assert not debian.is_active("shoal-stay-up.target")
    assert not (debian.root / "etc/systemd/system/mount.d").exists()
    assert debian.typed("find /etc/systemd -name shoal.conf -o -name 'session-*' -o -name '*@.service.d'") == ""
    assert debian.run("stat", "-c", "%U", "/var/lib/shoal/identity.json") == "shoal\n"
    again = debian.shoal("system", "install")
    assert "kept       /etc/shoal/shoal.toml (existing configuration)" in again
    debian.run("systemctl", "enable", "--now", "shoal")
    assert debian.is_active()


@pytest.mark.long
def test_a_user_without_root_installs_shoal_and_starts_a_node(debian_tree, given, tmp_path):
    _, without_root = pages.left_to(__file__, "docs/start/install.md")
    with booted(debian_tree, tmp_path / "log", *given) as debian:
        debian.typed("ip link add eth0 type veth peer name end", "ip link set eth0 up", "ip link set end up")
        debian.typed("ip address add 10.79.0.1/16 dev eth0", "useradd -m ann")
        printed = debian.run("su", "-l", "ann", "-c", " &&\n".join((*IN_A_CLONE, *without_root.commands)))
        assert printed.endswith("started, 1 node\n")


@pytest.mark.big
def test_documented_commands_upgrade_a_pip_installation_and_keep_the_node_id(debian_tree, given, tmp_path):
    as_root, _ = pages.left_to(__file__, "docs/start/install.md")
    (upgrade,) = pages.left_to(__file__, "docs/upgrading.md")
    earlier = releases.clone(releases.LAST, tmp_path / "earlier")
    with booted(debian_tree, tmp_path / "log", *given, f"--bind={earlier}:/earlier") as debian:
        debian.typed(OFFLINE, "cd /earlier", *as_root.commands)
        debian.typed("systemctl enable --now shoal", "shoal labels set rack=7")
        before = json.loads(debian.shoal("status", "-o", "json"))

        debian.typed("export HOME=/root", *IN_A_CLONE, *upgrade.commands)

        after = json.loads(debian.shoal("status", "-o", "json"))
        assert (after["node_id"], after["version"]) == (before["node_id"], __version__)
        assert json.loads(debian.shoal("find", "rack=7", "-o", "json"))["nodes"]
        assert debian.is_active("shoal-shutdown")
        assert debian.property("NeedDaemonReload", "shoal-shutdown") == "no"
        assert "tailscaled.service" in debian.property("After", "shoal-stay-up.target")
        assert debian.is_active("shoal-stay-up.target")

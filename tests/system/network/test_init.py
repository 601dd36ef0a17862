"""`shoal init` and `shoal invite` on machines with their own network, /etc, /var/lib and /run."""

import contextlib
import json
import os
import signal
import stat
import subprocess
import sys
import sysconfig
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pages
import pytest
from forked_agent import enter_machine_of, run_forked

pytestmark = pytest.mark.root

NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
MOUNTS = """
mount -t tmpfs -o mode=755 none "$1"; mkdir "$1/upper" "$1/work"; mkdir -m 700 "$1/home"; chown 65534 "$1/home"
mount -t overlay -o "lowerdir=/etc,upperdir=$1/upper,workdir=$1/work" none /etc
rm -rf /etc/shoal /etc/credstore /etc/systemd/system/shoal.service
for place in /var/lib /run /usr/lib/systemd/system; do [ ! -d $place ] || mount -t tmpfs -o mode=755 none $place; done
hostname "$2"; echo; exec cat
"""
# For the lines of the manual. The tests are root already, and `ssh` enters the machine that $GPU_BOX holds.
STAND_INS = {
    "shoal": f'exec {sys.executable} -m shoal.agent.cli "$@"',
    "sudo": 'exec "$@"',
    "ssh": '[ "$1" = gpu-box ] && shift && exec nsenter -t "$GPU_BOX" --mount --net --uts sh -c "$*"',
}


def output_of(done, code):
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + (done.stderr if code else "")


class Machine:
    """A host of the network with private system directories. `home`: that of the user nobody."""

    def __init__(self, host, directory, environment):
        self.host, self.home = host, directory / "home"
        self._environment = {key: value for key, value in environment.items() if not key.startswith("XDG_")}
        self._environment |= {"HOME": str(self.home), "TMPDIR": str(self.home)}
        directory.mkdir()
        line = [*host.within, "unshare", "--mount", "--uts", "sh", "-ec", MOUNTS, "sh", directory, host.name]
        self._holder = subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._holder.stdout.readline(), "the mounts failed"

    def path(self, path):
        return Path(f"/proc/{self._holder.pid}/root{path}")

    def run(self, *words, code=0, text="", **variables):
        line = ["nsenter", "-t", str(self._holder.pid), "--mount", "--net", "--uts", *map(str, words)]
        variables = self._environment | variables
        done = subprocess.run(line, input=text, capture_output=True, text=True, env=variables, timeout=120, check=False)
        return output_of(done, code)

    def shoal(self, *words, user=None, code=0, text="", **variables):
        """Runs a command of shoal as root, or with the Python of `user`."""
        if user:
            return self.run(*user, "-m", "shoal.agent.cli", *words, code=code, text=text, **variables)
        enter = partial(enter_machine_of, self._holder.pid)
        return output_of(run_forked(words, self._environment | variables, text, [enter]), code)

    def typed(self, line, gpu_box=None):
        """Runs a line of the manual, in which gpu-box is a machine that has run such a line before."""
        (programs := self.path("/run/stand-ins")).mkdir(exist_ok=True)
        for name, script in STAND_INS.items():
            (programs / name).write_text(f"#!/bin/sh\n{script}\n")
            (programs / name).chmod(0o755)
        path = f"/run/stand-ins:{self._environment['PATH']}"
        return self.run("sh", "-c", line, PATH=path, GPU_BOX=str(gpu_box._holder.pid) if gpu_box else "")

    def close(self):
        """Ends the processes in the mount namespace of this machine: the agents that its commands started."""
        own = Path(f"/proc/{self._holder.pid}/ns/mnt").readlink()
        for link in Path("/proc").glob("[0-9]*/ns/mnt"):
            with contextlib.suppress(OSError):
                if link.readlink() == own:
                    os.kill(int(link.parts[2]), signal.SIGKILL)
        self._holder.communicate()


@pytest.fixture
def machine(network, directory, clean_environment):
    directory.chmod(0o755)
    with contextlib.ExitStack() as made:
        yield lambda name, **how: made.enter_context(
            contextlib.closing(Machine(network.host(name, **how), directory / name, clean_environment()))
        )


def token_in(text):
    return next(word for word in text.split() if word.startswith(("shoal1_", "shoal2_")))


def init_without_start(machine, *words):
    """Sets up a new cluster without an agent, and returns the token that holds its key."""
    machine.shoal("init", "--no-start", *words)
    return token_in(machine.shoal("invite", "--with-key", *words[:2]))


@pytest.fixture
def user(directory):
    """The command line of Python as the user nobody. The tests' own interpreter may be in the home of root."""
    (directory / "shoal").symlink_to(Path(__file__).parents[3])
    for python in (sys.executable, "/usr/bin/python3"):
        line = (*NOBODY, "env", f"PYTHONPATH={directory}:{sysconfig.get_path('purelib')}", python)
        trial = [*line, "-c", "import shoal.agent.daemon.process"]
        if subprocess.run(trial, cwd="/", capture_output=True, check=False).returncode == 0:
            return line
    return pytest.skip("other users cannot run this installation")


def test_init_on_each_machine_forms_a_cluster_even_after_a_key_rotation(machine):
    alpha, beta, gamma = map(machine, ("alpha", "beta", "gamma"))
    by_hand, by_pipe = pages.left_to(__file__, "docs/start/install.md")
    assert [block.commands for block in pages.left_to(__file__, "README.md")] == [by_hand.commands]
    (init, join), (pipe,) = by_hand.commands, by_pipe.commands
    printed = alpha.typed(init)
    assert f"address    {alpha.host.address}" in printed
    assert "secret" in printed
    assert "usermod -aG shoal USER" in printed, "other users cannot open root's socket"
    assert stat.S_IMODE(alpha.path("/etc/shoal/gossip.key").stat().st_mode) == 0o600
    assert beta.typed(join.replace("TOKEN", token_in(printed))).endswith("joined, 2 nodes\n")
    again = json.loads(beta.shoal("init", "-o", "json", SHOAL_TOKEN=token_in(printed)))
    assert (again["changed"], again["nodes"]) == (False, 2)
    alpha.shoal("keys", "rotate", "-", text=alpha.shoal("keys", "gen"))
    assert gamma.typed(pipe, gpu_box=beta).endswith("joined, 3 nodes\n")


def test_tokens_expire_and_hold_no_key_unless_the_user_asks_for_the_key(machine):
    alpha, beta = machine("alpha"), machine("beta")
    for printed in (alpha.shoal("init", "--no-start"), alpha.shoal("invite", code=5)):
        assert "shoal1_" not in printed
        assert "shoal run, and run shoal invite; or run shoal invite --with-key" in printed
    assert json.loads(alpha.shoal("init", "--no-start", "--force", "-o", "json"))["token"] is None
    assert "cannot be limited" in alpha.shoal("invite", "--with-key", "--uses", "1", code=2)

    printed_tokens = alpha.shoal("init", "--force"), alpha.typed("shoal invite 2>&1")
    lasting = token_in(alpha.shoal("invite", "--with-key"))
    alpha.typed("shoal leave && flock /var/lib/shoal/lock true")
    for printed in printed_tokens:
        assert "within 24h" in printed
        beta.shoal("init", "--no-start", "--timeout", "0.1s", "--join", token_in(printed), code=75)
    beta.shoal("init", "--no-start", "--join", lasting)
    assert beta.path("/etc/shoal/gossip.key").read_text() == alpha.path("/etc/shoal/gossip.key").read_text()


def test_init_without_root_starts_a_node_that_the_users_other_commands_find(machine, user):
    alpha = machine("alpha")
    assert alpha.shoal("init", user=user).endswith("started, 1 node\n")
    assert not alpha.path("/etc/shoal").exists()
    assert alpha.shoal("members", "-q", user=user) == "alpha\n"
    assert ".config/shoal/shoal.toml" in alpha.shoal("config", "check", user=user)
    assert "cannot write to /var/lib" in alpha.shoal("config", "check", "--state-dir", "/var/lib/x", user=user, code=77)


def test_a_user_s_second_machine_with_the_same_home_is_a_second_node(machine, user, directory):
    alpha, beta = machine("alpha"), machine("beta")
    (home := directory / "shared").mkdir()
    os.chown(home, 65534, 65534)
    for number, each in enumerate((alpha, beta), 1):
        each.run("sh", "-ec", f"rm -f /etc/machine-id; printf %032x {number} >/etc/machine-id")
    token = token_in(alpha.shoal("init", "--cluster", "lab", user=user, HOME=str(home)))
    assert beta.shoal("init", "--join", token, user=user, HOME=str(home)).endswith("joined, 2 nodes\n")
    assert "shoal/machines/beta/shoal.toml" in beta.shoal("config", "check", user=user, HOME=str(home))
    assert ".config/shoal/shoal.toml" in alpha.shoal("config", "check", user=user, HOME=str(home))


def test_init_replaces_an_existing_cluster_only_with_force(machine, network):
    alpha = machine("alpha")
    assert "on a new machine: `shoal init`" in alpha.shoal("members", code=69)
    network.drop_where("ip saddr 10.79.0.0/16 counter drop", "ether type arp counter drop")
    mine = "# mine\n[labels]\nrack = 7\n"
    alpha.path("/etc/shoal").mkdir()
    alpha.path("/etc/shoal/shoal.toml").write_text(mine)
    alpha.shoal("init", "--no-start")
    key = alpha.path("/etc/shoal/gossip.key").read_text()
    other = init_without_start(alpha, "--config", "/var/lib/other", "--bind", "10.79.0.9:1")
    for words in ((), ("--join", other)):
        refusal = alpha.shoal("init", "--no-start", *words, code=5)
        assert "belongs to a cluster already" in refusal
        assert "shoal run starts its agent again" in refusal
    assert alpha.path("/etc/shoal/gossip.key").read_text() == key
    alpha.path("/run/token").write_text(f"{other}\r\n", encoding="utf-16")
    alpha.shoal("init", "--no-start", "--force", "--join", "/run/token")
    assert alpha.path("/etc/shoal/gossip.key.old").read_text() == key
    assert alpha.path("/etc/shoal/shoal.toml").read_text() == mine
    shown = json.loads(alpha.shoal("config", "show", "-o", "json"))
    assert (shown["gossip.seeds"], shown["gossip.bind"], shown["labels.rack"]) == (
        ["10.79.0.9:1"],
        "10.79.0.0/16:7931",
        7,
    )
    assert network.dropped == 0, "choosing the address sends no packet"


@pytest.mark.long
def test_join_with_an_outdated_token_reports_the_key_mismatch_and_can_be_redone(machine):
    alpha, beta = machine("alpha"), machine("beta")
    outdated = init_without_start(alpha)
    current = token_in(alpha.shoal("init", "--force"))
    printed = beta.shoal("init", "--join", outdated, "--timeout", "1s", code=75)
    assert "not joined" in printed
    assert f"another key or cluster name is at {alpha.host.address}" in printed
    assert beta.shoal("init", "--join", current, "--force").endswith("joined, 2 nodes\n")
    assert len(json.loads(beta.shoal("keys", "list", "-o", "json"))["keys"]) == 1


def test_init_chooses_an_address_only_if_it_is_unambiguous(machine):
    alpha = machine("alpha", v4=False)
    assert "no address" in alpha.shoal("init", code=2)
    alpha.run("ip", "address", "add", "169.254.7.7/16", "dev", "eth0", "scope", "link")
    assert "address    169.254.7.7:7931" in alpha.shoal("init", "--no-start", "--config", "/var/lib/cable")
    for host in ("10.79.0.1/16", "172.17.0.1/16"):
        alpha.run("ip", "address", "add", host, "dev", "eth0")
    assert "10.79.0.1, 172.17.0.1" in alpha.shoal("init", code=2)
    assert not alpha.path("/etc/shoal").exists()
    alpha.run("ip", "route", "add", "default", "via", "172.17.0.254")
    assert "address    172.17.0.1:7931" in alpha.shoal("init", "--no-start")


def behind_nat(machine, address):
    """Returns two machines that share a network, and have the same address on their default route."""
    pair = machine("alpha"), machine("beta")
    for each in pair:
        link = "ip link add nat type veth peer name end; ip link set nat up; ip link set end up"
        each.run("sh", "-ec", f"{link}; ip address add {address}.15/24 dev nat; ip route add default via {address}.2")
    return pair


def test_join_warns_when_two_virtual_machines_have_the_same_name(machine):
    alpha, beta = behind_nat(machine, "10.0.2")
    token = token_in(alpha.shoal("init", "--name", "ubuntu"))
    printed = beta.run("sh", "-c", f"{sys.executable} -m shoal.agent.cli init --name ubuntu --join {token} 2>&1")
    assert "2 nodes are called ubuntu" in printed
    assert printed.endswith("joined, 2 nodes\n")


def test_join_suggests_the_shared_network_when_both_machines_have_the_same_nat_address(machine):
    alpha, beta = behind_nat(machine, "172.30.0")
    token = init_without_start(alpha)
    for _again in range(2):
        assert "--force --bind 10.79.0.0/16" in beta.shoal("init", "--join", token, "--timeout", "0.1s", code=75)
    assert alpha.shoal("init", "--join", token).endswith("started, 1 node\n")
    token = token_in(alpha.shoal("init", "--force", "--bind", "10.79.0.0/16"))
    assert beta.shoal("init", "--join", token, "--force", "--bind", "10.79.0.0/16").endswith("joined, 2 nodes\n")


def test_init_and_join_suggest_the_private_network_when_the_token_has_only_the_uplink_address(machine):
    alpha, beta = machine("alpha"), machine("beta")
    link = "ip link add up0 type veth peer name end; ip link set up0 up; ip link set end up"
    alpha.run("sh", "-ec", f"{link}; ip address add 172.30.0.5/24 dev up0; ip route add default via 172.30.0.1")
    advice = "shoal init --force --bind 10.79.0.0/16"
    assert advice in alpha.shoal("init", "--no-start")
    printed = alpha.shoal("invite", "--with-key")
    assert advice in beta.shoal("init", "--join", token_in(printed), "--timeout", "0.1s", code=75)
    token = token_in(alpha.shoal(*advice.split()[1:]))
    assert beta.shoal("init", "--join", token, "--force").endswith("joined, 2 nodes\n")


@pytest.mark.long
def test_failed_join_over_a_direct_cable_suggests_binding_to_the_link_local_network(machine):
    alpha, beta = machine("alpha"), machine("beta", v4=False)
    beta.run("ip", "address", "add", "169.254.7.7/16", "dev", "eth0", "scope", "link")
    for printed in (alpha.shoal("init"), alpha.shoal("invite", "--with-key")):
        assert "--bind 169.254.0.0/16" in beta.shoal("init", "--join", token_in(printed), "--timeout", "0.1s", code=75)


@pytest.mark.long
def test_invite_refuses_a_link_local_ipv6_address_by_name(machine):
    alpha = machine("alpha")
    alpha.run("ip", "address", "add", "fe80::1/64", "dev", "eth0", "nodad")
    alpha.shoal("init", "--bind", "fe80::1%eth0")
    assert "fe80::1: it is link-local" in alpha.shoal("invite", "--uses", "1", code=5)


def test_a_single_use_token_gives_the_key_to_one_of_four_simultaneous_joiners(machine):
    alpha, *joiners = map(machine, ("alpha", "beta", "gamma", "delta", "epsilon"))
    alpha.shoal("init")
    line = f"shoal init --no-start --join {token_in(alpha.shoal('invite', '--uses', '1'))} >&2; echo $?"
    with ThreadPoolExecutor(4) as pool:
        codes = [*pool.map(lambda joiner: int(joiner.typed(line)), joiners)]
    assert sorted(codes) == [0, 5, 5, 5]
    winner = joiners.pop(codes.index(0))
    assert winner.path("/etc/shoal/gossip.key").read_text() == alpha.path("/etc/shoal/gossip.key").read_text()
    assert not any(joiner.path("/etc/shoal").exists() for joiner in joiners)
    assert winner.typed(line) == "0\n", "a joined machine can repeat the command"


@pytest.mark.long
def test_join_that_fails_locally_does_not_use_up_a_single_use_token(machine, user):
    alpha, beta = machine("alpha"), machine("beta")
    alpha.shoal("init")
    beta.shoal("init")
    expired = token_in(alpha.shoal("invite", "--expires", "1s"))
    join = ("init", "--join", token_in(alpha.shoal("invite", "--uses", "1")))
    assert "belongs to a cluster already" in beta.shoal(*join, code=5)
    assert "old key again" in beta.shoal(*join, "--force", "--no-start", code=5)
    assert "another agent" in beta.shoal(*join, "--config", "/run/other", code=75)
    assert "7931" in beta.shoal(*join, "--config", "/run/other", "--socket", "/run/other.sock", code=75)
    beta.run("install", "-d", "-o", "65534", "/run/roots/state")
    read_only = ("--no-start", "--config", "/run/roots", "--socket", "/run/other.sock")
    assert "cannot write to /run/roots" in beta.shoal(*join, *read_only, user=user, code=77)
    time.sleep(1)
    assert "has expired" in beta.shoal("init", "--force", "--join", expired, code=5)
    assert beta.shoal("members", "-q") == "beta\n"
    assert beta.shoal(*join, "--force").endswith("joined, 2 nodes\n")


@pytest.mark.long
def test_a_change_of_the_key_and_a_restart_revoke_invitations(machine, user):
    alpha, beta = machine("alpha"), machine("beta")
    start = ("init", "--join", init_without_start(alpha))
    assert "needs a running agent" in alpha.shoal("invite", "--expires", "1h", code=5)
    alpha.shoal(*start)
    assert "sudo" in alpha.shoal("invite", "--expires", "1h", "--config", "/etc/shoal", user=user, code=77)

    token = token_in(alpha.shoal("invite", "--expires", "1h"))
    old = json.loads(alpha.shoal("keys", "-o", "json"))["in_use"]
    new = json.loads(alpha.shoal("keys", "install", "-o", "json", text=alpha.shoal("keys", "gen")))["id"]
    alpha.shoal("keys", "use", new)
    alpha.shoal("keys", "use", old)
    assert "changed its key" in beta.shoal("init", "--join", token, code=5)

    token = token_in(alpha.shoal("invite", "--expires", "1h"))
    assert "will rejoin" in alpha.typed("shoal leave 2>&1 >/dev/null && flock /var/lib/shoal/lock true")
    alpha.shoal(*start)
    assert "has restarted" in beta.shoal("init", "--join", token, code=5)


def test_a_forced_join_over_a_vpn_binds_to_the_vpn_unless_the_user_has_configured_an_address(machine):
    alpha, beta = machine("alpha"), machine("beta")
    on_lan = init_without_start(alpha)
    beta.shoal("init", "--no-start", "--join", on_lan, "--bind", "10.79.0.0/16:7941")
    alpha.run("ip", "link", "add", "vpn0", "type", "veth", "peer", "name", "vpn0", "netns", beta._holder.pid)
    for number, each in enumerate((alpha, beta), 1):
        vpn = f"ip address add 100.64.{number}.1/32 dev vpn0; ip link set vpn0 up; ip route add 100.64.0.0/10 dev vpn0"
        each.run("sh", "-ec", f"{vpn}; ip route add default dev eth0")
    assert "unchanged" in beta.shoal("init", "--no-start", "--force", "--join", on_lan)
    on_vpn = token_in(alpha.shoal("init", "--force", "--bind", "vpn0"))
    joined = json.loads(beta.shoal("init", "--force", "--join", on_vpn, "-o", "json"))
    assert (joined["address"], joined["nodes"]) == ("100.64.2.1:7941", 2)

    beta.path("/run/mine").mkdir()
    beta.path("/run/mine/shoal.toml").write_text('[gossip]\nbind = "eth0"\n[api]\nsocket = "/run/mine/api.sock"\n')
    printed = beta.typed(f"shoal init --no-start --force --config /run/mine --join {on_vpn} 2>&1")
    assert "to follow it: --force --bind 100.64.2.1" in printed
    assert "bind" not in beta.path("/run/mine/conf.d/cluster.toml").read_text()


def test_system_install_after_init_makes_the_gossip_key_readable_by_the_service_user(machine):
    alpha = machine("alpha")
    alpha.run("sh", "-ec", "mount -t tmpfs none /usr/local/share; id shoal || useradd --system --no-log-init shoal")
    alpha.shoal("init", "--no-start")
    alpha.shoal("system", "install", "--program", "/bin/sh")
    assert alpha.run("stat", "-c", "%U %a", "/etc/shoal/gossip.key") == "shoal 600\n"


def test_new_token_reconnects_a_member_after_address_changes_without_changing_files(machine, network):
    alpha, beta = machine("alpha"), machine("beta")
    beta.shoal("init", "--join", token_in(alpha.shoal("init")))
    for each in (alpha, beta):
        each.typed("shoal leave && flock /var/lib/shoal/lock true")
        network.move(each.host)
    alpha.shoal("init", "--join", token := token_in(alpha.shoal("invite", "--with-key")))
    joined = json.loads(beta.shoal("init", "-o", "json", "--join", token))
    assert (joined["changed"], joined["nodes"]) == (False, 2)


def test_machine_booted_in_another_subnet_runs_workers_on_loopback_until_its_address_returns(machine, eventually):
    alpha = machine("alpha")
    alpha.typed("mkdir /etc/shoal; echo '[labels]' >/etc/shoal/shoal.toml; shoal init --no-start")
    alpha.run("sh", "-ec", "ip address flush eth0; ip address add 10.80.0.1/24 dev eth0; ip route add default dev eth0")
    alpha.typed("shoal run >/dev/null 2>&1 & until shoal status; do sleep 0.2; done")
    assert 'bind = "10.80.0.0/24" under [gossip] in /etc/shoal/conf.d/cluster.toml' in alpha.typed("shoal doctor; true")
    alpha.shoal("submit", "--publish", "web", "--", sys.executable, "-m", "http.server", "{port}")

    def ready_at():
        workers = json.loads(alpha.typed("shoal workers -o json; true"))["workers"]
        return [each["handle"].partition(":")[0] for each in workers if each["state"] == "ready"]

    eventually(lambda: ready_at() == ["127.0.0.1"], "the worker on loopback")
    alpha.run("ip", "address", "add", f"{alpha.host.v4}/16", "dev", "eth0")
    eventually(lambda: ready_at() == [alpha.host.v4], "the worker at the node's address")

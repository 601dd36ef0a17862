"""A virtual network for real agents, in which each host and the switch is a separate network namespace.

No address, route or firewall rule is created outside these namespaces. Packets are dropped at the switch, so the sender
sees no error, as in a real network. A drop rule on the sender's host would make `sendto` fail, which is a different
fault.
"""

import contextlib
import itertools
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

PORT = 7931
NAMESPACES = Path("/run/netns")
PREFIX = "shoal-test"
SWITCH = "switch"
# This nftables rule drops TCP and UDP packets at random. It lets ARP and neighbour discovery pass, because a real
# switch rarely loses those packets.
RANDOM_LOSS_RULE = "meta l4proto {{ tcp, udp }} numgen random mod 1000 < {permille} counter drop"
_NUMBERS = itertools.count()


def why_not():
    """Returns the reason why this machine cannot create network namespaces with nftables rules, or None if it can."""
    if os.geteuid() != 0:
        return "needs root: network namespaces"
    missing = [tool for tool in ("ip", "nft") if shutil.which(tool) is None]
    if missing:
        return f"needs {' and '.join(missing)}"
    probe = f"{PREFIX}-{os.getpid()}-probe"
    made = subprocess.run(["ip", "netns", "add", probe], capture_output=True, text=True, check=False)
    if made.returncode != 0:
        return f"needs network namespaces: {made.stderr.strip()}"
    subprocess.run(["ip", "netns", "delete", probe], check=True)
    return None


class Host:
    """A host of the virtual network: a network namespace with one interface.

    `number` is the last part of the host's IP addresses. The attribute `within` is a command prefix that runs a command
    on this host.
    """

    def __init__(self, name, namespace, number):
        self.name = name
        self.namespace = namespace
        self.v4, self.v6 = f"10.79.0.{number}", f"fd79::{number:x}"
        self.within = ("ip", "netns", "exec", namespace)

    @property
    def address(self):
        return f"{self.v4}:{PORT}"

    @property
    def address6(self):
        return f"[{self.v6}]:{PORT}"


class Network:
    """A virtual network of hosts on one switch, which can drop packets to simulate faults.

    Use it as a context manager. On exit, it deletes all its network namespaces.
    """

    def __init__(self):
        self.hosts = {}
        self._prefix = f"{PREFIX}-{os.getpid()}-{next(_NUMBERS)}"
        self._made = []

    def __enter__(self):
        _remove_abandoned_namespaces()
        with contextlib.ExitStack() as undo:
            undo.callback(self.remove)
            switch = self._add_namespace(SWITCH)
            self._ip(switch, "link add bridge0 type bridge mcast_snooping 0", "link set bridge0 up")
            self._run_nft_on_switch(
                "add table bridge lab; add chain bridge lab way { type filter hook forward priority 0; }"
            )
            undo.pop_all()
        return self

    def __exit__(self, *_exception):
        self.remove()

    def remove(self):
        """Deletes the namespaces. The kernel removes their interfaces and rules when their last process ends."""
        for namespace in self._made:
            subprocess.run(["ip", "netns", "delete", namespace], check=False, capture_output=True)
        self._made = []

    def host(self, name, *, v4=True, v6=False):
        """Creates a host with an IPv4 address, an IPv6 address or both, connects it to the switch, and returns it."""
        number = len(self.hosts) + 1
        host = self.hosts[name] = Host(name, self._add_namespace(name), number)
        # The host's cable is a veth pair, with one end on the switch's bridge and the other end as the host's eth0.
        self._ip(
            self.switch,
            f"link add {name} type veth peer name eth0 netns {host.namespace}",
            f"link set {name} master bridge0",
            f"link set {name} up",
        )
        address_commands = []
        if v4:
            address_commands.append(f"address add {host.v4}/16 dev eth0")
        if v6:
            address_commands.append(f"address add {host.v6}/64 dev eth0 nodad")
        self._ip(host.namespace, *address_commands, "link set lo up", "link set eth0 up")
        return host

    def move(self, host):
        """Gives a host a new IPv4 address, and removes its old address."""
        old = host.v4
        host.v4 = f"10.79.1.{old.rpartition('.')[2]}"
        self._ip(host.namespace, f"address delete {old}/16 dev eth0", f"address add {host.v4}/16 dev eth0")

    def lose(self, share):
        """Makes the switch drop a random fraction `share` of all TCP and UDP packets, until its rules are replaced."""
        self.drop_where(RANDOM_LOSS_RULE.format(permille=round(share * 1000)))

    @contextlib.contextmanager
    def delayed(self, one, other, seconds):
        """Connects the hosts named `one` and `other` only to each other during the `with` block, over a slow link.

        The link delays packets by `seconds` in each direction.
        """
        self._ip(self.switch, *(f"link set {name} nomaster" for name in (one, other)))
        line = sys.executable, Path(__file__).with_name("delay_line.py"), str(seconds), one, other
        try:
            with subprocess.Popen([*self._switch_command_prefix, *line], stdin=subprocess.PIPE):
                yield
        finally:
            self._ip(self.switch, *(f"link set {name} master bridge0" for name in (one, other)))

    def cut(self, some, others):
        """Partitions the network: drops all packets between two groups of hosts, each given as a list of host names."""
        self.cut_one_way((some, others), (others, some))

    def cut_one_way(self, *ways):
        """Drops packets in one direction only. Each argument is a pair (source host names, destination host names)."""
        self.drop_where(*(_rule_between_hosts(some, others, "counter drop") for some, others in ways))

    def cut_udp(self, some, others):
        """Drops the UDP datagrams from the hosts named in `some` to the hosts named in `others`. TCP still passes."""
        self.drop_where(_rule_between_hosts(some, others, "meta l4proto udp counter drop"))

    def reject(self, host, sources, *, icmp=False, tracking=True):
        """Makes the firewall of `host` reject the TCP and UDP packets from the hosts named in `sources`.

        A TCP packet gets a reset, or an ICMP error if `icmp` is true. A UDP packet always gets an ICMP error.
        With `tracking`, the firewall is stateful, and accepts replies to the host's own packets.
        """
        addresses = ", ".join(self.hosts[name].v4 for name in sources)
        tcp_verdict = "reject" if icmp else "reject with tcp reset"
        rules = ["ct state established,related accept"] if tracking else []
        rules.append(f"ip saddr {{ {addresses} }} meta l4proto tcp counter {tcp_verdict}")
        rules.append(f"ip saddr {{ {addresses} }} meta l4proto udp counter reject")

        create_chain = "add table inet lab; add chain inet lab come { type filter hook input priority 0; }\n"
        add_rules = "".join(f"add rule inet lab come {rule}\n" for rule in rules)
        _run_checked([*host.within, "nft", "-f", "-"], f"{create_chain}flush chain inet lab come\n{add_rules}")
        if tracking:
            # In a large cluster, two nodes exchange packets so rarely that conntrack's 30 s timeout for their UDP flow
            # expires. Shorten that timeout to 1 s, to get the same effect in a small test cluster.
            for name in ("udp_timeout", "udp_timeout_stream"):
                _run_checked([*host.within, "sh", "-c", f"echo 1 > /proc/sys/net/netfilter/nf_conntrack_{name}"])

    def rejected(self, host):
        """Returns the number of packets that the firewall of `host` has rejected."""
        listed = _run_checked([*host.within, "nft", "list", "chain", "inet", "lab", "come"])
        return sum(int(count) for count in re.findall(r"counter packets (\d+)", listed))

    def plug(self, host, *, connected):
        """Brings the host's network interface up or down, as if its cable were plugged in or pulled out."""
        self._ip(host.namespace, f"link set eth0 {'up' if connected else 'down'}")

    def heal(self):
        """Removes all drop rules from the switch."""
        self.drop_where()

    @property
    def switch(self):
        """The name of the switch's network namespace, where each interface is named after the host it leads to."""
        return self._made[0]

    @property
    def dropped(self):
        """The number of packets that the switch's current rules have dropped.

        Tests assert that the number is positive, to prove that the injected fault really occurred.
        """
        listed = _run_checked([*self._switch_command_prefix, "nft", "list", "chain", "bridge", "lab", "way"])
        return sum(int(count) for count in re.findall(r"counter packets (\d+)", listed))

    def drop_where(self, *rules):
        """Atomically replaces all rules of the switch with these nftables rules."""
        self._run_nft_on_switch(
            "flush chain bridge lab way\n" + "".join(f"add rule bridge lab way {rule}\n" for rule in rules)
        )

    def _add_namespace(self, name):
        namespace = f"{self._prefix}-{name}"
        _run_checked(["ip", "netns", "add", namespace])
        self._made.append(namespace)
        return namespace

    def _ip(self, namespace, *lines):
        """Runs each of `lines` as a command of ip(8) in this network namespace."""
        _run_checked(["ip", "-netns", namespace, "-batch", "-"], "\n".join(lines))

    def _run_nft_on_switch(self, text):
        _run_checked([*self._switch_command_prefix, "nft", "-f", "-"], text)

    @property
    def _switch_command_prefix(self):
        return ("ip", "netns", "exec", self.switch)


def _rule_between_hosts(some, others, verdict):
    """Returns an nftables rule that applies `verdict` to packets from the hosts `some` to the hosts `others`."""
    sources, targets = (", ".join(f'"{name}"' for name in names) for names in (some, others))
    return f"iifname {{ {sources} }} oifname {{ {targets} }} {verdict}"


def _run_checked(command, text=""):
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(command)}:\n{text}\n{done.stderr}"
    return done.stdout


def _remove_abandoned_namespaces():
    """Deletes the network namespaces that killed test runs have left behind.

    A namespace's name contains the pid of the test process that created it.
    """
    for path in NAMESPACES.glob(f"{PREFIX}-*") if NAMESPACES.is_dir() else ():
        pid = path.name.split("-")[2]
        if pid.isdigit() and not Path("/proc", pid).exists():
            subprocess.run(["ip", "netns", "delete", path.name], check=False, capture_output=True)

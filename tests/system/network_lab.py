"""A virtual network for real agents: each host and the switch are separate network namespaces.

No address, route or rule is created outside of them. The switch drops packets, so the sender sees no error, as in a
real network. A rule on the sender's host would make `sendto` fail, which is another fault.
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
# ARP and neighbour discovery pass, because a real switch rarely loses them.
LOSSES = "meta l4proto {{ tcp, udp }} numgen random mod 1000 < {permille} counter drop"
_NUMBERS = itertools.count()


def why_not():
    """Returns the reason why this machine cannot make such a network, or None."""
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
    """One machine: a namespace with one interface. `within` is the prefix of a command that runs in it."""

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
    """Hosts on one switch, and the rules by which it drops packets.

    A context manager that removes everything at its end.
    """

    def __init__(self):
        self.hosts = {}
        self._prefix = f"{PREFIX}-{os.getpid()}-{next(_NUMBERS)}"
        self._made = []

    def __enter__(self):
        _remove_abandoned()
        with contextlib.ExitStack() as undo:
            undo.callback(self.remove)
            switch = self._add_namespace(SWITCH)
            self._ip(switch, "link add bridge0 type bridge mcast_snooping 0", "link set bridge0 up")
            self._nft("add table bridge lab; add chain bridge lab way { type filter hook forward priority 0; }")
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
        """Adds a host and connects it to the switch."""
        number = len(self.hosts) + 1
        host = self.hosts[name] = Host(name, self._add_namespace(name), number)
        self._ip(
            self.switch,
            f"link add {name} type veth peer name eth0 netns {host.namespace}",
            f"link set {name} master bridge0",
            f"link set {name} up",
        )
        self._ip(
            host.namespace,
            *([f"address add {host.v4}/16 dev eth0"] if v4 else []),
            *([f"address add {host.v6}/64 dev eth0 nodad"] if v6 else []),
            "link set lo up",
            "link set eth0 up",
        )
        return host

    def move(self, host):
        """Replaces the address of a host by a new one."""
        old = host.v4
        host.v4 = f"10.79.1.{old.rpartition('.')[2]}"
        self._ip(host.namespace, f"address delete {old}/16 dev eth0", f"address add {host.v4}/16 dev eth0")

    def lose(self, share):
        """Drops this share of all TCP and UDP packets at random, until the next change."""
        self.drop_where(LOSSES.format(permille=round(share * 1000)))

    @contextlib.contextmanager
    def delayed(self, one, other, seconds):
        """Connects two hosts only to each other, by a link with this delay in each direction."""
        self._ip(self.switch, *(f"link set {name} nomaster" for name in (one, other)))
        line = sys.executable, Path(__file__).with_name("delay_line.py"), str(seconds), one, other
        try:
            with subprocess.Popen([*self._at_switch, *line], stdin=subprocess.PIPE):
                yield
        finally:
            self._ip(self.switch, *(f"link set {name} master bridge0" for name in (one, other)))

    def cut(self, some, others):
        """Drops all packets between these hosts, given by name."""
        self.cut_one_way((some, others), (others, some))

    def cut_one_way(self, *ways):
        """Drops all packets from the first hosts to the second hosts of each pair, but not in the other direction."""
        self.drop_where(*(_way(some, others, "counter drop") for some, others in ways))

    def cut_udp(self, some, others):
        """Drops the datagrams from `some` to `others`. TCP passes in both directions."""
        self.drop_where(_way(some, others, "meta l4proto udp counter drop"))

    def reject(self, host, sources, *, icmp=False, tracking=True):
        """Makes the packet filter of `host` reject packets from these hosts: see nft(8), `reject`.

        TCP gets a reset, or an ICMP error with `icmp`; UDP always gets an ICMP error. With `tracking`, answers to
        packets that the host sent within the last second pass. In a large cluster, the pauses between two packets of a
        pair exceed the usual 30 s.
        """
        addresses = ", ".join(self.hosts[name].v4 for name in sources)
        tcp = "reject" if icmp else "reject with tcp reset"
        rules = [
            *(["ct state established,related accept"] if tracking else []),
            f"ip saddr {{ {addresses} }} meta l4proto tcp counter {tcp}",
            f"ip saddr {{ {addresses} }} meta l4proto udp counter reject",
        ]
        chain = "add table inet lab; add chain inet lab come { type filter hook input priority 0; }\n"
        added = "".join(f"add rule inet lab come {rule}\n" for rule in rules)
        _run([*host.within, "nft", "-f", "-"], f"{chain}flush chain inet lab come\n{added}")
        for name in ("udp_timeout", "udp_timeout_stream") if tracking else ():
            _run([*host.within, "sh", "-c", f"echo 1 > /proc/sys/net/netfilter/nf_conntrack_{name}"])

    def rejected(self, host):
        """Returns the number of packets that the filter of `host` rejected."""
        listed = _run([*host.within, "nft", "list", "chain", "inet", "lab", "come"])
        return sum(int(count) for count in re.findall(r"counter packets (\d+)", listed))

    def plug(self, host, *, connected):
        """Connects or disconnects the cable of a host."""
        self._ip(host.namespace, f"link set eth0 {'up' if connected else 'down'}")

    def heal(self):
        self.drop_where()

    @property
    def switch(self):
        """The namespace of the switch. The interface to each host has the host's name."""
        return self._made[0]

    @property
    def dropped(self):
        """Returns the number of packets that the current rules dropped.

        Tests check that it is not 0, so that they do not pass when their fault did not happen.
        """
        listed = _run([*self._at_switch, "nft", "list", "chain", "bridge", "lab", "way"])
        return sum(int(count) for count in re.findall(r"counter packets (\d+)", listed))

    def drop_where(self, *rules):
        """Replaces all rules of the switch in one step."""
        self._nft("flush chain bridge lab way\n" + "".join(f"add rule bridge lab way {rule}\n" for rule in rules))

    def _add_namespace(self, name):
        namespace = f"{self._prefix}-{name}"
        _run(["ip", "netns", "add", namespace])
        self._made.append(namespace)
        return namespace

    def _ip(self, namespace, *lines):
        _run(["ip", "-netns", namespace, "-batch", "-"], "\n".join(lines))

    def _nft(self, text):
        _run([*self._at_switch, "nft", "-f", "-"], text)

    @property
    def _at_switch(self):
        return ("ip", "netns", "exec", self.switch)


def _way(some, others, verdict):
    sources, targets = (", ".join(f'"{name}"' for name in names) for names in (some, others))
    return f"iifname {{ {sources} }} oifname {{ {targets} }} {verdict}"


def _run(command, text=""):
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{' '.join(command)}:\n{text}\n{done.stderr}"
    return done.stdout


def _remove_abandoned():
    """Removes the namespaces of killed test runs. Their names contain the process id of the run."""
    for path in NAMESPACES.glob(f"{PREFIX}-*") if NAMESPACES.is_dir() else ():
        pid = path.name.split("-")[2]
        if pid.isdigit() and not Path("/proc", pid).exists():
            subprocess.run(["ip", "netns", "delete", path.name], check=False, capture_output=True)

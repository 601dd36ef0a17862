"""Fixtures that run real agents as processes on loopback. Helpers wait for a condition with a deadline."""

import contextlib
import fcntl
import itertools
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import pytest
from shoal.agent.client.client import Client
from shoal.agent.errors import ShoalError

from tests.deadlines import PATIENCE

# pytest imports tests by path (import-mode=importlib), so the helper modules of this folder need a search path.
sys.path.insert(0, str(Path(__file__).parent))
sys.path.append(str(Path(__file__).parents[1] / "docs"))  # `pages` reads the examples of the manual

PAUSE = 0.02
COMMAND = (sys.executable, "-m", "shoal.agent.cli")
# The same command, which loads the agent's modules, says so, and waits for the end of its standard input.
PRELOADED = (
    sys.executable,
    "-c",
    "import sys, shoal.agent.daemon.process, shoal.agent.cli as cli; print(flush=True); sys.stdin.read(); cli.main()",
)
# The folders whose tests are about what agents do, and not about how their process starts (see `forked_agent`).
FORKING = ("cluster", "compat", "embedding", "hostile", "jobs", "network", "process", "proxy", "runtimes")
# The exceptions in those folders: tests of an agent's start, and of the signal handlers that it sets up.
NOT_FORKING = ("process/test_refusals.py", "process/test_reload.py", "process/test_service.py")
# Fixtures that take up to a minute.
SHARED = ("debian_package", "debian_tree", "wheel")  # the package first: two builds at once would collide in build/
FOREIGN = ("SHOAL_", "NOTIFY_SOCKET", "WATCHDOG_", "RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR")


def environment(**extra):
    """Returns the environment without variables that configure or supervise another agent."""
    return {key: value for key, value in os.environ.items() if not key.startswith(FOREIGN)} | extra


def wait_until(holds, what="a condition", within=PATIENCE):
    """Calls `holds` until its result is true, and returns it. Ignores errors of an agent that does not answer yet."""
    until = time.monotonic() + within
    while True:
        with contextlib.suppress(ShoalError):
            if answer := holds():
                return answer
        assert time.monotonic() < until, f"waited {within:.0f} s for {what}"
        time.sleep(PAUSE)


def wait_for_port(port):
    """Waits until a process listens on this port of loopback, and returns its HTTP URL."""

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(listens, f"a listener on port {port}")
    return f"http://127.0.0.1:{port}"


class AgentProcess:
    """One agent: its files, process and socket. `within` is a command prefix, for example to enter a namespace."""

    def __init__(self, directory, name, settings):
        self.name = name
        self.within = ()
        self.command = COMMAND
        self.may_fork = False
        self.config = directory / f"{name}.toml"
        self.socket = directory / f"{name}.sock"
        self.state = directory / f"{name}.state"
        self.log = directory / f"{name}.log"
        self.process = None
        self._awaited = None  # the last process whose start was waited for
        self.configure(settings)

    def configure(self, settings):
        tables = {
            "node": {"name": self.name, "state_dir": str(self.state)},
            "gossip": {"bind": "127.0.0.1:0", "profile": "local"},
            "api": {"socket": str(self.socket), "group": "no-such-group-here"},
            "detect": {"enabled": False},
        }
        for section, values in settings.items():
            tables.setdefault(section, {}).update(values)
        self.config.write_text(
            "\n".join(
                f"[{table}]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items())
                for table, values in tables.items()
            )
        )

    def of_release(self, release):
        """Makes the next start run this release of shoal (see `releases`)."""
        import releases

        if release == releases.TODAY:
            self.command = COMMAND  # only this command is forked
        else:
            module = "shoal.agent.cli" if release == "1004c0c" else "shoal.agent"
            self.command = (*releases.python(release), "-m", module)
        return self

    def start(self, **extra):
        """Starts the process. `ready` waits until it answers, and so does its first client or `shoal` command."""
        arguments = ["run", "--config", str(self.config)]
        namespace = self.within[-1] if self.within[:-1] == ("ip", "netns", "exec") else None
        if self.may_fork and self.command is COMMAND and not extra and (namespace or not self.within):
            from forked_agent import ForkedAgent

            self.process = ForkedAgent(arguments, self.log, environment(), namespace)
            return self
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.within, *self.command, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment(**extra),
            )
        return self

    def restart_after(self, seconds):
        """Kills the agent, and starts it again after this time. Its modules are loaded before the kill.

        On a busy machine, loading them takes several seconds, so the test could not choose how long the node is away.
        """
        arguments = [*self.within, *PRELOADED, "run", "--config", str(self.config)]
        with self.log.open("ab") as log:
            successor = subprocess.Popen(
                arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=environment()
            )
        with successor.stdin, successor.stdout:
            successor.stdout.readline()
            self.kill()
            self.process = successor
            time.sleep(seconds)
        return self

    def ready(self, within=PATIENCE):
        self.wait_for_start(within)
        assert self.process.poll() is None, f"{self.name} ended with {self.process.returncode}:\n{self.output()}"
        return self

    def wait_for_start(self, within=PATIENCE):
        """Waits until a new process answers or exits. Each process is asked only once, because a test may pause it."""

        def answers():
            with Client(str(self.socket)) as client:
                return client.call("status")

        if (process := self.process) is not self._awaited:
            wait_until(lambda: process.poll() is not None or answers(), f"the start of {self.name}", within)
            self._awaited = process

    def client(self):
        self.wait_for_start()
        return Client(str(self.socket))

    def call(self, name, args=None, timeout=None):
        with self.client() as client:
            return client.call(name, args, timeout)

    def status(self):
        return self.call("status")

    @property
    def address(self):
        return self.status()["addr"]

    @property
    def node_id(self):
        return self.status()["node_id"]

    def rows(self):
        """Returns all nodes that the agent knows, by name."""
        return {row["name"]: row for row in self.call("members")["nodes"]}

    def states(self):
        return {name: row["state"] for name, row in self.rows().items()}

    def living(self):
        """Returns the names of the nodes that live. One that the busy machine delays is a suspect for a moment."""
        return {name for name, state in self.states().items() if state in ("alive", "suspect")}

    def send(self, number):
        self.process.send_signal(number)

    def kill(self):
        self.process.kill()
        self.process.wait(PATIENCE)

    def stop(self, number=signal.SIGTERM):
        """Stops the agent as a service manager does, and returns its exit code."""
        self.send(number)
        return self.process.wait(PATIENCE)

    def output(self):
        return self.log.read_text(errors="replace")


class Watch:
    """Collects the events of one agent in a thread."""

    def __init__(self, agent):
        self.events = []
        self._client = agent.client()
        first = threading.Event()
        threading.Thread(target=self._read, args=(first,), daemon=True).start()
        assert first.wait(PATIENCE), "no snapshot came"

    def _read(self, first):
        with contextlib.suppress(ShoalError):
            for event in self._client.events(labels=True):
                self.events.append(event)
                first.set()

    def kinds(self, node_id):
        """Returns the kinds of events about one node, in order. Omits `load`, which depends on the whole machine."""
        kinds = [event["event"] for event in self.events if event.get("node_id") == node_id]
        return [kind for kind in kinds if kind != "load"]

    def at(self, kind, node_id):
        """Returns the Unix times of the events of one kind about one node."""
        return [event["at"] for event in self.events if (event["event"], event.get("node_id")) == (kind, node_id)]


def agree(agents, states):
    """Returns True when all agents report exactly these states, by name."""
    return all(agent.states() == states for agent in agents)


def wait_for_cluster(agents):
    """Waits until all agents show each other alive, and have each other's labels. Returns the agents."""
    alive = {agent.ready().name: "alive" for agent in agents}

    def has_all_labels(agent):
        return all(row["labels"] is not None for row in agent.rows().values())

    # An agent imports code at its first answer. On a busy machine it then misses a probe, and an agent that was
    # asked before it suspects it for a moment. So only a second round shows a settled cluster.
    for _ in range(2):
        wait_until(lambda: agree(agents, alive) and all(map(has_all_labels, agents)), f"a cluster of {list(alive)}")
    return agents


@pytest.fixture
def joined():
    """Waits until agents that a test has started itself are a cluster."""
    return wait_for_cluster


@pytest.fixture
def directory():
    """Creates a directory with a short path, because the path of a socket has at most 103 bytes."""
    path = Path(tempfile.mkdtemp(prefix="shoal-test-"))
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def agents(directory, request):
    """Makes agents from a name and settings. Kills those that still run after the test, and prints their logs."""
    made = {}

    def make(name, **settings):
        made[name] = AgentProcess(directory, name, settings)
        made[name].may_fork = request.path.parent.name in FORKING and not any(map(request.path.match, NOT_FORKING))
        return made[name]

    yield make
    for agent in made.values():
        if agent.process is not None and agent.process.poll() is None:
            agent.process.kill()
            agent.process.wait()
        if agent.log.exists():
            print(f"--- log of {agent.name}\n{agent.output()}")


def _take_port_range(lock):
    """Returns ports that no other test process uses, even of another run. The socket `lock` binds the port before."""
    for first in range(23_000, 32_000, 200):  # the tests of earlier releases use those from 21 000, without a lock
        with contextlib.suppress(OSError):
            lock.bind(("127.0.0.1", first))
            return range(first + 1, first + 200)
    pytest.fail("other test processes have taken all ranges of ports")


@pytest.fixture(scope="session")
def free_port():
    """Returns a port of loopback that stays free while its owner is down.

    The kernel gives ports from 32768 up to the connections of other tests. So each worker has its own range below them.
    """

    def free_port():
        for port in itertools.islice(ports, len(own)):
            with contextlib.suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
                return port
        pytest.fail(f"no free port in {own}")

    with socket.socket() as lock:
        own = _take_port_range(lock)
        ports = itertools.cycle(own)
        yield free_port


@pytest.fixture
def cluster(agents, free_port):
    """Starts agents and waits until they know each other; the first is the seed of the others.

    `fixed_ports`: each agent can bind its address again after a restart.
    """

    def make(*names, profile="local", fixed_ports=False):
        def start(name, **gossip):
            bind = f"127.0.0.1:{free_port() if fixed_ports else 0}"
            return agents(name, gossip={"bind": bind, "profile": profile, **gossip}).start()

        seed = start(names[0]).ready()
        seeds = [seed.address]
        return wait_for_cluster([seed, *(start(name, seeds=seeds) for name in names[1:])])

    return make


def pytest_collection_modifyitems(items):
    """Runs tests that share a slow fixture in one worker, so that the fixture is made once."""
    for item in items:
        if shared := [name for name in SHARED if name in item.fixturenames]:
            item.add_marker(pytest.mark.xdist_group(shared[0]))


@pytest.fixture
def network():
    """Makes hosts as network namespaces on a switch that can drop packets (see `network_lab`)."""
    import network_lab

    if why := network_lab.why_not():
        pytest.skip(why)
    with network_lab.Network() as network:
        yield network


@pytest.fixture(scope="session")
def debian_tree(tmp_path_factory):
    """Makes a Debian tree to boot containers from (see `debian_container`). Tests must not change it."""
    import debian_container

    if why := debian_container.why_not():
        pytest.skip(why)
    cache = os.environ.get("TEST_CACHE_DIR")  # a folder that all stages of a run share
    tree = Path(cache or tmp_path_factory.mktemp("debian"), debian_container.RELEASE)
    with tree.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not tree.exists():
            draft = Path(tempfile.mkdtemp(dir=tree.parent), "tree")
            if why := debian_container.make_tree(draft):
                pytest.skip(why)
            draft.rename(tree)
    yield tree
    if not cache:
        shutil.rmtree(tree)


@pytest.fixture(scope="session")
def debian_package():
    """Builds the Debian package by the line of the manual, and returns its path."""
    import pages

    root = Path(__file__).parents[2]
    (block,) = pages.left_to("tests/system/debian/test_package.py", "docs/start/install.md")
    build = ["sh", "-c", block.commands[0]]
    done = subprocess.run(build, cwd=root, capture_output=True, text=True, check=False, timeout=600)
    assert done.returncode == 0, done.stderr
    return root / done.stdout.split("'")[-2]


@pytest.fixture(scope="session")
def login_tree(debian_package, tmp_path_factory):
    """Makes a Debian tree with the package and a user (see `logins`). Tests must not change it."""
    import debian_container
    import logins

    tree = tmp_path_factory.mktemp("logins") / "tree"
    if why := debian_container.why_not() or debian_container.make_tree(tree, *logins.PACKAGES):
        pytest.skip(why)
    logins.install(tree, debian_package)
    yield tree
    shutil.rmtree(tree)


@pytest.fixture
def on_host(network, agents):
    """Makes an agent that runs on a host of the network. The host has the agent's name unless `place` is given."""

    def on_host(name, place=None, **settings):
        place = place or name
        host = network.hosts.get(place) or network.host(place)
        gossip = {"bind": host.address, "allow_plaintext": True, **settings.pop("gossip", {})}
        agent = agents(name, gossip=gossip, **settings)
        agent.within = host.within
        return agent

    return on_host


@pytest.fixture
def spread_out(network, on_host):
    """Starts a cluster with each agent on a separate host; the first is the seed of the others."""

    def spread_out(*names, gossip=None, **settings):
        seeds = {**(gossip or {}), "seeds": [network.host(names[0]).address]}
        return wait_for_cluster([on_host(name, gossip=seeds, **settings).start() for name in names])

    return spread_out


@pytest.fixture
def shoal():
    """Runs a `shoal` command and waits for its end."""

    def shoal(*arguments, timeout=PATIENCE, agent=None, **extra):
        leading = []
        if agent is not None:
            agent.wait_for_start()
            leading = ["--socket", str(agent.socket)]
        return subprocess.run(
            [*COMMAND, *leading, *map(str, arguments)],
            env=environment(**extra),
            timeout=timeout,
            check=False,
            capture_output=True,
            text=True,
            stdin=subprocess.DEVNULL,
        )

    return shoal


@pytest.fixture
def eventually():
    return wait_until


@pytest.fixture
def throughout():
    """Checks repeatedly that a condition holds for a time in seconds."""

    def throughout(seconds, holds, what="the condition"):
        until = time.monotonic() + seconds
        while time.monotonic() < until:
            assert holds(), f"no longer true within {seconds} s: {what}"
            time.sleep(10 * PAUSE)

    return throughout


def facts_of(agent):
    """Returns the part of an agent's view that is equal on all agents of a calm cluster, by the name of the node."""
    keys = ("node_id", "state", "addr", "generation", "incarnation")
    return {name: {key: row[key] for key in keys} for name, row in agent.rows().items()}


@pytest.fixture
def settled():
    """Waits until all agents show the same living nodes at these addresses, and then no change for `seconds`.

    On a busy machine an agent may miss a probe, and refute the suspicion with a new incarnation. The calm time then
    begins again. Any other change fails the test at once, and suspicions that go on fail it at the deadline.
    """

    def settled(agents, addresses, seconds=6):
        for agent in agents:
            agent.ready()
        wanted = {name: ("alive", address) for name, address in addresses.items()}

        def suspicions():
            return sum(agent.output().count("node.suspected") for agent in agents)

        def stays_calm():
            earlier = suspicions()
            view, *others = map(facts_of, agents)
            shown = {name: (row["state"], row["addr"]) for name, row in view.items()}
            if shown != wanted or any(other != view for other in others):
                return False
            until = time.monotonic() + seconds
            while time.monotonic() < until:
                time.sleep(10 * PAUSE)
                views = [facts_of(agent) for agent in agents]
                if suspicions() > earlier:
                    return False
                assert views == [view] * len(agents)
            return view

        return wait_until(stays_calm, f"{seconds} s in which all agents show {addresses}")

    return settled


@pytest.fixture
def watch():
    return Watch


@pytest.fixture
def clean_environment():
    return environment


@pytest.fixture(scope="session")
def system_helpers():
    """Gives `AgentProcess`, `environment` and `wait_until` to fixtures that outlive one test."""
    return AgentProcess, environment, wait_until

"""Fixtures for all system tests, which run real agents as processes, on loopback or in network namespaces.

The fixture `agents` creates single agents, and `cluster` starts several that know each other. `on_host` and
`spread_out` do the same on a virtual network. The helpers that wait poll for a condition, and fail at a deadline.
"""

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
from functools import partial
from pathlib import Path

import pytest
from shoal.agent.client.client import Client
from shoal.agent.errors import ShoalError

from tests.deadlines import PATIENCE

# Put this folder on the module search path, so that tests can import its helper modules. pytest does not do that with
# import-mode=importlib.
sys.path.insert(0, str(Path(__file__).parent))
# Add tests/docs for its module `pages`, which reads the examples in the manual.
sys.path.append(str(Path(__file__).parents[1] / "docs"))

PAUSE, MAX_PAUSE = 0.02, 0.1
COMMAND = (sys.executable, "-m", "shoal.agent.cli")
# This command runs the shoal CLI with a delay that the test controls. It imports the agent's modules, prints an empty
# line, and starts the CLI only when its standard input is closed.
PRELOADED_COMMAND = (
    sys.executable,
    "-c",
    "import sys, shoal.agent.daemon.process, shoal.agent.cli as cli; print(flush=True); sys.stdin.read(); cli.main()",
)
# Tests in these folders save time by forking each agent from a process that has already imported shoal (see
# `forked_agent`). These tests cover what agents do, and not how an agent's process starts.
FORKING_FOLDERS = (
    *("cluster", "compat", "embedding", "hostile", "in_place", "jobs"),
    *("network", "process", "proxy", "runtimes", "tools"),
)
# These test files never start agents by forking, because they test an agent's start-up, its late imports, or the signal
# handlers that it installs.
NOT_FORKING_FILES = (
    *("process/test_refusals.py", "process/test_reload.py", "process/test_service.py"),
    *("embedding/test_late_imports.py", "in_place/test_code_is_loaded.py", "in_place/test_upgrade_under_work.py"),
)
# These fixtures take up to a minute to build, so all tests that use one are sent to the same pytest-xdist worker.
#
# If a test uses several, the first in this list decides. `debian_package` must come first, because two workers that
# built the package at once would collide in build/.
SLOW_SHARED_FIXTURES = ("debian_package", "debian_tree", "wheel")
# An agent that uses something deprecated fails its test. `forked_agent` does the same for the agents that it starts.
_STRICT_WARNINGS = {"PYTHONWARNINGS": "error::DeprecationWarning"}
EXCLUDED_VARIABLE_PREFIXES = ("SHOAL_", "NOTIFY_SOCKET", "WATCHDOG_", "RUNTIME_DIRECTORY", "XDG_RUNTIME_DIR")


def environment(**extra):
    """Returns the environment variables for a child process of a test, with the variables in `extra` added.

    Inherited shoal settings and systemd's service variables are left out, because they are meant for another agent.
    """
    return {key: value for key, value in os.environ.items() if not key.startswith(EXCLUDED_VARIABLE_PREFIXES)} | extra


def wait_until(holds, what="a condition", within=PATIENCE):
    """Polls `holds()` until it returns a true value, and returns that value.

    Fails after `within` seconds, with `what` in the message. A `ShoalError` counts as false, because an agent may not
    be responding yet.
    """
    began = time.monotonic()
    while True:
        with contextlib.suppress(ShoalError):
            if answer := holds():
                return answer
        waited = time.monotonic() - began
        assert waited < within, f"waited {within:.0f} s for {what}"
        # Each poll costs the agents CPU time, so a long wait polls less often.
        time.sleep(min(max(PAUSE, waited / 10), MAX_PAUSE))


def wait_for_port(port):
    """Waits until a process listens on this port of loopback, and returns its HTTP URL."""

    def listens():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    wait_until(listens, f"a listener on port {port}")
    return f"http://127.0.0.1:{port}"


class AgentProcess:
    """An agent that a test runs as a process, with its configuration, state, log and API socket in `directory`.

    `settings` maps the names of TOML tables to their values. A test may set the attribute `within` to a command prefix,
    for example to start the agent in a network namespace. It may set `prelude` to Python code that patches the agent.
    """

    def __init__(self, directory, name, settings):
        self.name = name
        self.within = ()
        self.command = COMMAND
        self.prelude = ""
        self.may_fork = False
        self.config = directory / f"{name}.toml"
        self.socket = directory / f"{name}.sock"
        self.state = directory / f"{name}.state"
        self.log = directory / f"{name}.log"
        self.process = None
        # Remember the last process that `wait_for_start` has waited for, so that each process is waited for only once.
        self._awaited = None
        self.configure(settings)

    def configure(self, settings):
        """Writes the agent's TOML configuration file: the defaults for tests, overridden by `settings`.

        `settings` maps table names to their values, as in `{"gossip": {"seeds": [...]}}`.
        """
        tables = {
            "node": {"name": self.name, "state_dir": str(self.state)},
            "gossip": {"bind": "127.0.0.1:0", "profile": "local"},
            "api": {"socket": str(self.socket), "group": "no-such-group-here"},
            "detect": {"enabled": False},
        }
        for table, values in settings.items():
            tables.setdefault(table, {}).update(values)

        def format_table(table, values):
            return f"[{table}]\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items())

        self.config.write_text("\n".join(format_table(table, values) for table, values in tables.items()))

    def of_release(self, release):
        """Makes the next `start` run the given shoal release, and returns self.

        `release` is a commit from `releases.RELEASES`, or `releases.TODAY` for the working tree.
        """
        import releases

        if release == releases.TODAY:
            # `start` compares the command with `is` to recognise the current release, so assign the constant itself and
            # not a copy.
            self.command = COMMAND
        else:
            self.command = (*releases.python(release), "-m", "shoal.agent")
        return self

    def start(self, **extra):
        """Starts the agent with the additional environment variables `extra`, and returns self without waiting.

        `ready()` waits until the agent responds. `client()` and the `shoal` fixture also wait for that.
        """
        arguments = ["run", "--config", str(self.config)]
        # Find the network namespace in which the agent must run, if any. A forked agent cannot be started through a
        # command prefix such as `ip netns exec NAME`, so it has to enter the namespace itself.
        namespace = self.within[-1] if self.within[:-1] == ("ip", "netns", "exec") else None
        has_other_prefix = self.within and not namespace
        # Fork a preloaded process if possible, which is faster than starting Python. A fork cannot run an older
        # release, or use extra environment variables.
        if self.may_fork and self.command is COMMAND and not extra and not has_other_prefix:
            from forked_agent import ForkedAgent, enter_network_namespace

            preparations = [partial(enter_network_namespace, namespace)] if namespace else []
            if self.prelude:
                preparations.append(partial(exec, self.prelude, {}))
            self.log.touch()
            self.process = ForkedAgent(arguments, (os.devnull, self.log, self.log), environment(), preparations)
            return self
        assert not self.prelude, "only a forked agent runs a prelude"
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                [*self.within, *self.command, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                env=environment(**(_STRICT_WARNINGS if self.command is COMMAND else {}) | extra),
            )
        return self

    def restart_after(self, seconds):
        """Kills the agent, starts it again after `seconds`, and returns self.

        The new process imports its modules before the kill. On a busy machine the imports take several seconds, which
        would otherwise make the downtime unpredictable.
        """
        arguments = [*self.within, *PRELOADED_COMMAND, "run", "--config", str(self.config)]
        with self.log.open("ab") as log:
            successor = subprocess.Popen(
                arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, env=environment()
            )
        with successor.stdin, successor.stdout:
            # The new process prints a line when its imports are done. It starts the agent when this block closes its
            # standard input.
            successor.stdout.readline()
            self.kill()
            self.process = successor
            time.sleep(seconds)
        return self

    def ready(self, within=PATIENCE):
        """Waits up to `within` seconds until the agent responds, and returns self. Fails if the agent has exited."""
        self.wait_for_start(within)
        assert self.process.poll() is None, f"{self.name} ended with {self.process.returncode}:\n{self.output()}"
        return self

    def wait_for_start(self, within=PATIENCE):
        """Waits up to `within` seconds until the newly started agent responds or exits.

        Only the first call for each process waits. A test may pause the agent later, and a second wait would then hang.
        """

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
        """Returns the entries of the agent's member list, by node name."""
        return {row["name"]: row for row in self.call("members")["nodes"]}

    def states(self):
        return {name: row["state"] for name, row in self.rows().items()}

    def living(self):
        """Returns the names of the nodes that this agent lists as alive or suspect.

        Suspects are included because a healthy node can be suspected briefly when the test machine is busy.
        """
        return {name for name, state in self.states().items() if state in ("alive", "suspect")}

    def send(self, number):
        """Sends the signal with this number to the agent's process."""
        self.process.send_signal(number)

    def kill(self):
        self.process.kill()
        self.process.wait(PATIENCE)

    def stop(self, number=signal.SIGTERM):
        """Sends the agent a signal, waits for the agent to exit, and returns its exit code."""
        self.send(number)
        return self.process.wait(PATIENCE)

    def output(self):
        return self.log.read_text(errors="replace")


class Watch:
    """Subscribes to an agent's cluster events, and appends them to the list `events` from a background thread."""

    def __init__(self, agent):
        self.events = []
        self._client = agent.client()
        has_first_event = threading.Event()
        threading.Thread(target=self._read, args=(has_first_event,), daemon=True).start()
        assert has_first_event.wait(PATIENCE), "no snapshot came"

    def _read(self, has_first_event):
        with contextlib.suppress(ShoalError):
            for event in self._client.events(labels=True):
                self.events.append(event)
                has_first_event.set()

    def kinds(self, node_id):
        """Returns the types of the events received about one node, in order.

        `load` events are omitted, because they depend on everything else that runs on the test machine.
        """
        kinds = [event["event"] for event in self.events if event.get("node_id") == node_id]
        return [kind for kind in kinds if kind != "load"]

    def at(self, kind, node_id):
        """Returns the Unix timestamps of the events of type `kind` that were received about one node."""
        return [event["at"] for event in self.events if (event["event"], event.get("node_id")) == (kind, node_id)]


def all_report_states(agents, states):
    """Returns whether every agent's member list equals `states`, which maps node names to states such as "alive"."""
    return all(agent.states() == states for agent in agents)


def wait_for_cluster(agents):
    """Waits until all agents show each other alive, and have each other's labels. Returns the agents."""
    alive = {agent.ready().name: "alive" for agent in agents}

    def has_all_labels(agent):
        return all(row["labels"] is not None for row in agent.rows().values())

    # Wait twice, because the first round of queries can itself disturb the cluster. An agent loads modules at its first
    # query, and on a busy machine may miss a gossip probe meanwhile. Its peers then briefly suspect that it has failed.
    for _ in range(2):
        wait_until(
            lambda: all_report_states(agents, alive) and all(map(has_all_labels, agents)), f"a cluster of {list(alive)}"
        )
    return agents


@pytest.fixture
def joined():
    """Returns a function that takes a list of started agents, waits until they form a cluster, and returns the list."""
    return wait_for_cluster


@pytest.fixture
def directory():
    """Yields a temporary directory. Its path is short, because the path of a Unix socket may have only 103 bytes."""
    path = Path(tempfile.mkdtemp(prefix="shoal-test-"))
    yield path
    shutil.rmtree(path, ignore_errors=True)


@pytest.fixture
def agents(directory, request):
    """Yields a function that creates an `AgentProcess`, not yet started, from a name and settings.

    Each keyword argument is a table of the configuration file, as in `agents("one", gossip={"seeds": [...]})`. After
    the test, the fixture kills the agents that still run, and prints the logs of all agents.
    """
    agents_by_name = {}

    def make_agent(name, **settings):
        agent = agents_by_name[name] = AgentProcess(directory, name, settings)
        # Forking an agent from a process that has already imported shoal is faster than starting a new Python. Allow
        # that in the listed test folders, except in the files that test the agent's start-up.
        is_in_forking_folder = request.path.parent.name in FORKING_FOLDERS
        agent.may_fork = is_in_forking_folder and not any(map(request.path.match, NOT_FORKING_FILES))
        return agent

    yield make_agent
    for agent in agents_by_name.values():
        if agent.process is not None and agent.process.poll() is None:
            agent.process.kill()
            agent.process.wait()
        if agent.log.exists():
            print(f"--- log of {agent.name}\n{agent.output()}")


def _take_port_range(lock):
    """Reserves and returns a range of ports that no other test process uses, even in another pytest run.

    The reservation is made by binding the socket `lock` to the port just below the range.
    """
    # Start at port 23000, because the tests of earlier shoal releases use ports from 21000 up without reserving them.
    for first in range(23_000, 32_000, 200):
        with contextlib.suppress(OSError):
            lock.bind(("127.0.0.1", first))
            return range(first + 1, first + 200)
    pytest.fail("other test processes have taken all ranges of ports")


@pytest.fixture(scope="session")
def free_port():
    """Yields a function that returns a free loopback port. The port stays free while a test restarts its server.

    Ports from 32768 up would not be safe, because the kernel may assign them to any outgoing connection. So each pytest
    process reserves its own range of lower ports.
    """

    def free_port():
        # Try each port of the range once, and return the first that is free for both TCP and UDP.
        for port in itertools.islice(ports, len(port_range)):
            with contextlib.suppress(OSError), socket.socket() as tcp, socket.socket(type=socket.SOCK_DGRAM) as udp:
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
                return port
        pytest.fail(f"no free port in {port_range}")

    with socket.socket() as lock:
        port_range = _take_port_range(lock)
        ports = itertools.cycle(port_range)
        yield free_port


@pytest.fixture
def cluster(agents, free_port):
    """Returns a function that starts an agent for each name, waits until they form a cluster, and returns the agents.

    The first agent is the gossip seed of the others. With `fixed_ports`, each agent keeps its address across restarts.
    """

    def start_cluster(*names, profile="local", fixed_ports=False):
        def start(name, **gossip):
            bind = f"127.0.0.1:{free_port() if fixed_ports else 0}"
            return agents(name, gossip={"bind": bind, "profile": profile, **gossip}).start()

        seed = start(names[0]).ready()
        seeds = [seed.address]
        return wait_for_cluster([seed, *(start(name, seeds=seeds) for name in names[1:])])

    return start_cluster


def pytest_collection_modifyitems(items):
    """Assigns tests that share a slow fixture to the same pytest-xdist worker, so that the fixture is built once."""
    for item in items:
        if shared := [name for name in SLOW_SHARED_FIXTURES if name in item.fixturenames]:
            item.add_marker(pytest.mark.xdist_group(shared[0]))


@pytest.fixture
def network():
    """Yields an empty virtual network, whose hosts are network namespaces on a switch that can drop packets."""
    import network_lab

    if why := network_lab.why_not():
        pytest.skip(why)
    with network_lab.Network() as network:
        yield network


@pytest.fixture(scope="session")
def debian_tree(tmp_path_factory):
    """Yields the path of a Debian root file system for booting containers. Tests must not change its files."""
    import debian_container

    if why := debian_container.why_not():
        pytest.skip(why)
    # If TEST_CACHE_DIR is set, keep the file system there, so that all stages of a test run can reuse it.
    cache = os.environ.get("TEST_CACHE_DIR")
    tree = Path(cache or tmp_path_factory.mktemp("debian"), debian_container.RELEASE)
    # Only one test process builds the file system. It builds in a temporary folder and then renames the folder, so that
    # a failed build is never reused.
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
    """Builds shoal's Debian package with the command that the installation guide shows, and returns its path."""
    import pages
    from debian_container import QUICK_COMPRESSION

    from tests.prerequisites import program

    program("micromamba")
    root = Path(__file__).parents[2]
    (code_block,) = pages.left_to("tests/system/debian/test_package.py", "docs/start/install.md")
    build = ["sh", "-c", code_block.commands[0]]
    variables = os.environ | QUICK_COMPRESSION
    done = subprocess.run(build, cwd=root, env=variables, capture_output=True, text=True, check=False, timeout=600)
    assert done.returncode == 0, done.stderr
    # The package's path is the last quoted text in the build's output.
    return root / done.stdout.split("'")[-2]


@pytest.fixture(scope="session")
def login_tree(debian_package, tmp_path_factory):
    """Yields the path of a Debian root file system with shoal, sshd and the user ann. Tests must not change it."""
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
    """Returns a function that creates an agent, not yet started, on a host of the virtual network.

    `place` is the name of the host, and defaults to the agent's name. The host is created if it does not exist.
    """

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
    """Returns a function that starts a cluster with each named agent on its own virtual host, and returns the agents.

    The first agent is the gossip seed of the others.
    """

    def spread_out(*names, gossip=None, **settings):
        seeds = {**(gossip or {}), "seeds": [network.host(names[0]).address]}
        return wait_for_cluster([on_host(name, gossip=seeds, **settings).start() for name in names])

    return spread_out


@pytest.fixture
def shoal():
    """Returns a function that runs the shoal CLI with the given arguments, and returns the `CompletedProcess`.

    With `agent`, the command talks to that agent, once it has started. Other keywords, except `timeout`, become
    environment variables.
    """

    def shoal(*arguments, timeout=PATIENCE, agent=None, **variables):
        socket_option = []
        if agent is not None:
            agent.wait_for_start()
            socket_option = ["--socket", str(agent.socket)]
        return subprocess.run(
            [*COMMAND, *socket_option, *map(str, arguments)],
            env=environment(**variables),
            timeout=timeout,
            check=False,
            capture_output=True,
            text=True,
            stdin=subprocess.DEVNULL,
        )

    return shoal


@pytest.fixture
def eventually():
    """Returns the function `wait_until`, which polls a condition until it is true, and fails after a timeout."""
    return wait_until


@pytest.fixture
def throughout():
    """Returns a function that polls `holds()` for `seconds`, and fails the test as soon as the result is false."""

    def throughout(seconds, holds, what="the condition"):
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            assert holds(), f"no longer true within {seconds} s: {what}"
            time.sleep(10 * PAUSE)

    return throughout


def facts_of(agent):
    """Returns an agent's member list by node name, reduced to the fields that should be equal on all agents."""
    keys = ("node_id", "state", "addr", "generation", "incarnation")
    return {name: {key: row[key] for key in keys} for name, row in agent.rows().items()}


@pytest.fixture
def settled():
    """Returns a function `settled(agents, addresses, seconds)`, which waits for a stable cluster.

    `addresses` maps the expected node names to their addresses. Every agent must list exactly these nodes as alive,
    with no change for `seconds`. The function then returns the member list.

    On a busy machine, gossip may briefly suspect a healthy node. That only restarts the wait, until the overall
    timeout. Any other change fails the test at once.
    """

    def settled(agents, addresses, seconds=6):
        """Waits until all agents list exactly the nodes in `addresses` as alive, with no change for `seconds`."""
        for agent in agents:
            agent.ready()
        expected_nodes = {name: ("alive", address) for name, address in addresses.items()}

        def count_logged_suspicions():
            return sum(agent.output().count("node.suspected") for agent in agents)

        def member_list_if_stable():
            """Returns the member list if all agents agree on it for `seconds`, or False if the wait must restart."""
            suspicions_before = count_logged_suspicions()
            members, *other_member_lists = map(facts_of, agents)
            listed_nodes = {name: (member["state"], member["addr"]) for name, member in members.items()}
            if listed_nodes != expected_nodes or any(other != members for other in other_member_lists):
                return False
            deadline = time.monotonic() + seconds
            while time.monotonic() < deadline:
                time.sleep(10 * PAUSE)
                member_lists = [facts_of(agent) for agent in agents]
                if count_logged_suspicions() > suspicions_before:
                    return False
                assert member_lists == [members] * len(agents)
            return members

        return wait_until(member_list_if_stable, f"{seconds} s in which all agents show {addresses}")

    return settled


@pytest.fixture
def watch():
    """Returns the class `Watch`. Calling `watch(agent)` starts to collect that agent's cluster events."""
    return Watch


@pytest.fixture
def clean_environment():
    """Returns a function that builds a child process's environment, without inherited shoal or systemd variables."""
    return environment


@pytest.fixture(scope="session")
def system_helpers():
    """Returns the tuple `(AgentProcess, environment, wait_until)`, for fixtures that outlive a single test."""
    return AgentProcess, environment, wait_until

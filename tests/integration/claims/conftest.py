"""The fixture `open_lab`, which runs a small cluster of real agents inside the test's process."""

import base64
import contextlib
import functools
import os

import pytest
import structlog
import trio
from shoal.agent.config.config import Config
from shoal.agent.embedding.embed import open_agent
from shoal.gossip.values.address import address_text

# The timeout in seconds for one test on a loaded machine. All agents of a test share one thread, and the largest tests
# need 10 s of CPU time.
PATIENCE = 240


class Lab:
    """A test cluster of real agents that run in this process and communicate over loopback.

    `lab[name]` returns the agent with that node name. With `has_key`, the agents encrypt their gossip with a shared
    key.
    """

    def __init__(self, nursery, folder, *, has_key=False):
        self._nursery, self.folder = nursery, folder
        self._agents, self._stops, self._tables = {}, {}, {}
        self._key = {"key_file": str(folder / "gossip.key")} if has_key else {}
        if has_key:
            (folder / "gossip.key").touch(0o600)
            (folder / "gossip.key").write_bytes(base64.b64encode(os.urandom(32)))

    def __getitem__(self, name):
        return self._agents[name]

    async def add(self, name, gpus=0, *, known=True, rack=None, **tables):
        """Starts a new node with 8 CPUs, 64 GiB of memory and `gpus` GPUs of 24 GiB each. Returns its agent.

        If `known` is true, waits until all nodes know each other. `rack` sets the node's label "rack". Further keywords
        are sections of the agent's configuration.
        """
        labels = {"os": "linux", "ram_mb": 65536, "cpu_count": 8, "cpu_usable_milli": 8000}
        labels |= {"gpu_nvidia": True, "gpu_count": gpus, "gpu_vram_mb": 24576} if gpus else {}
        labels |= {} if rack is None else {"rack": rack}
        self._tables[name] = {"labels": labels, **tables}
        return await self.start(name, known=known)

    async def start(self, name, *, known=True):
        """Starts or restarts the agent of a node that `add` has configured, and returns the agent.

        If `known` is true, waits until all nodes know each other.
        """
        tables = dict(self._tables[name])
        seeds = [address_text(agent.address) for agent in self._agents.values()]
        node = {"name": name, "state_dir": str(self.folder / name), "leave_on_stop": False}
        config = {
            "node": node | tables.pop("node", {}),
            "gossip": {"bind": "127.0.0.1:0", "profile": "local", "seeds": seeds, **self._key},
            "api": {"socket": str(self.folder / f"{name}.sock"), "group": "no-such-group", **tables.pop("api", {})},
            "detect": {"enabled": False},
            **tables,
        }
        self._agents[name] = await self._nursery.start(self._run, name, Config.of(config))
        if known:
            await self.until(self._do_all_agents_know_each_other)
        return self[name]

    def _do_all_agents_know_each_other(self):
        """Returns True if every agent has the labels and load measurements of every running agent."""
        tokens = {agent.token for agent in self._agents.values()}
        return all(
            tokens <= {(node.node_id, node.generation) for node in agent.view if node.capabilities and node.vitals}
            for agent in self._agents.values()
        )

    async def _run(self, name, config, task_status):
        stop, stopped = self._stops[name] = trio.Event(), trio.Event()
        async with open_agent(config) as agent:
            task_status.started(agent)
            await stop.wait()
        stopped.set()

    async def stop(self, name):
        """Stops an agent without announcing its departure, so that the other nodes see it as a crash."""
        del self._agents[name]
        stop, stopped = self._stops.pop(name)
        stop.set()
        await stopped.wait()

    async def call(self, name, call, /, **arguments):
        """Runs the API call named `call` on the agent of the node `name`, and returns the result."""
        return await self[name]._run_command(call, arguments)

    def books(self, name):
        """Returns the `ClaimManager` of the named node, which holds the node's granted claims and its wait queue."""
        return self[name]._handle.claims

    def held(self):
        """Returns the ids of the claims that each node has granted, by node name. Nodes without claims are omitted.

        The ids come from each node's own accounting, not from gossip.
        """
        held = {name: [claim.claim_id for claim in self.books(name).ledger] for name in self._agents}
        return {name: ids for name, ids in held.items() if ids}

    def waiting(self):
        """Returns the claim ids of all requests that are waiting for resources in some node's wait queue.

        Identical requests share one queue entry, and all of their ids are returned. A leftover queue entry that no
        request uses any more also contributes its claim id.
        """
        tickets = [ticket.request for name in self._agents for ticket in self.books(name).wait_queue]
        groups = {ticket.ticket for ticket in tickets}
        waiters = [
            each for agent in self._agents.values() for each in agent._agent.api.coordinator.waitlist.waiting_requests()
        ]
        placed = [waiter for waiter in waiters if waiter.wait_group_id in groups]
        left_behind = [ticket for ticket in tickets if all(ticket.ticket != waiter.wait_group_id for waiter in placed)]
        return {each.claim_id for each in (*placed, *left_behind)}

    async def until(self, holds):
        """Polls until the function `holds` returns true. It has no timeout of its own."""
        while not holds():  # noqa: ASYNC110 - the agents have no event to wait on
            await trio.sleep(0.005)

    async def until_empty(self):
        """Waits until no node has a claim or a wait queue entry.

        Fails after 5 s, which is too soon for a leaked queue entry or an unconfirmed claim to expire by itself.
        """
        with trio.move_on_after(5):
            await self.until(lambda: not self.held() and not self.waiting())
        assert (self.held(), self.waiting()) == ({}, set())


@pytest.fixture
def open_lab(tmp_path):
    """Returns a function that starts a test cluster for `async with`, such as `open_lab(a=0, b=2)`.

    Each keyword gives a node's name and its number of GPUs, except that `has_key=True` encrypts the gossip. The test
    fails if any agent logs an error.
    """

    @contextlib.asynccontextmanager
    async def open_lab(*, has_key=False, **nodes):
        with_traceback = [structlog.processors.format_exc_info]
        with structlog.testing.capture_logs(with_traceback) as log, trio.fail_after(PATIENCE):
            async with trio.open_nursery() as nursery:
                lab = Lab(nursery, tmp_path, has_key=has_key)
                for name, gpus in nodes.items():
                    await lab.add(name, gpus, known=name == list(nodes)[-1])
                yield lab
                for name in list(lab._agents):
                    nursery.start_soon(functools.partial(lab.stop, name))
        errors = [entry for entry in log if entry["log_level"] == "error"]
        assert not errors, "\n".join(entry.get("exception", str(entry)) for entry in errors)

    return open_lab

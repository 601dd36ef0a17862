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
        self._nursery = nursery
        self.folder = folder
        self._agents = {}
        self._stop_events = {}
        self._config_sections_by_node = {}
        self._key_settings = {"key_file": str(folder / "gossip.key")} if has_key else {}
        if has_key:
            (folder / "gossip.key").touch(0o600)
            (folder / "gossip.key").write_bytes(base64.b64encode(os.urandom(32)))

    def __getitem__(self, name):
        return self._agents[name]

    async def add(self, name, gpus=0, *, known=True, rack=None, **config_sections):
        """Starts a new node with 8 CPUs, 64 GiB of memory and `gpus` GPUs of 24 GiB each. Returns its agent.

        If `known` is true, waits until all nodes know each other. `rack` sets the node's label "rack". Further keywords
        are sections of the agent's configuration.
        """
        labels = {"os": "linux", "ram_mb": 65536, "cpu_count": 8, "cpu_usable_milli": 8000}
        if gpus:
            labels |= {"gpu_nvidia": True, "gpu_count": gpus, "gpu_vram_mb": 24576}
        if rack is not None:
            labels["rack"] = rack
        self._config_sections_by_node[name] = {"labels": labels, **config_sections}
        return await self.start(name, known=known)

    async def start(self, name, *, known=True):
        """Starts or restarts the agent of a node that `add` has configured, and returns the agent.

        If `known` is true, waits until all nodes know each other.
        """
        overrides = dict(self._config_sections_by_node[name])
        seeds = [address_text(agent.address) for agent in self._agents.values()]
        node_defaults = {"name": name, "state_dir": str(self.folder / name), "leave_on_stop": False}
        api_defaults = {"socket": str(self.folder / f"{name}.sock"), "group": "no-such-group"}
        config = {
            "node": node_defaults | overrides.pop("node", {}),
            "gossip": {"bind": "127.0.0.1:0", "profile": "local", "seeds": seeds, **self._key_settings},
            "api": api_defaults | overrides.pop("api", {}),
            "detect": {"enabled": False},
            **overrides,
        }
        self._agents[name] = await self._nursery.start(self._run_agent_until_stopped, name, Config.of(config))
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

    async def _run_agent_until_stopped(self, name, config, task_status):
        stop_requested = trio.Event()
        stopped = trio.Event()
        self._stop_events[name] = stop_requested, stopped
        async with open_agent(config) as agent:
            task_status.started(agent)
            await stop_requested.wait()
        stopped.set()

    async def stop(self, name):
        """Stops an agent without announcing its departure, so that the other nodes see it as a crash."""
        del self._agents[name]
        stop_requested, stopped = self._stop_events.pop(name)
        stop_requested.set()
        await stopped.wait()

    async def call(self, name, call, /, **arguments):
        """Runs the API call named `call` on the agent of the node `name`, and returns the result."""
        return await self[name]._run_command(call, arguments)

    def books(self, name):
        """Returns the `ClaimManager` of the named node, which holds the node's granted claims and its wait queue."""
        return self[name]._handle.claims

    def held(self):
        """Returns the ids of the active claims on each node, such as `{"b": ["c1"]}`. Nodes without claims are omitted.

        The ids are read directly from each agent, so gossip delays do not affect them.
        """
        held = {name: [claim.claim_id for claim in self.books(name).ledger] for name in self._agents}
        return {name: ids for name, ids in held.items() if ids}

    def waiting(self):
        """Returns the claim ids of all requests that are waiting for resources anywhere in the test cluster.

        If three identical requests wait, they share one entry in a node's wait queue, but the result has all three ids.

        A queue entry that no request uses any more is a leak. Its id is included too, so that the test notices the
        leak.
        """
        queue_entries = [entry.request for name in self._agents for entry in self.books(name).wait_queue]
        queued_group_ids = {entry.ticket for entry in queue_entries}
        queued_requests = [
            request
            for agent in self._agents.values()
            for request in agent._agent.api.coordinator.waitlist.waiting_requests()
            if request.wait_group_id in queued_group_ids
        ]
        active_group_ids = {request.wait_group_id for request in queued_requests}
        leftover_entries = [entry for entry in queue_entries if entry.ticket not in active_group_ids]
        return {request.claim_id for request in (*queued_requests, *leftover_entries)}

    async def until(self, holds):
        """Polls until the function `holds` returns true. It has no timeout of its own."""
        while not holds():  # noqa: ASYNC110 - the agents have no event to wait on
            await trio.sleep(0.005)

    async def until_empty(self):
        """Waits until all claims are released and all wait queues are empty. Fails the test after 5 s.

        The timeout is short on purpose. With a longer wait, a leaked claim or queue entry would expire by itself, and
        the test would miss the leak.
        """
        with trio.move_on_after(5):
            await self.until(lambda: not self.held() and not self.waiting())
        assert (self.held(), self.waiting()) == ({}, set())


@pytest.fixture
def open_lab(tmp_path):
    """Returns a function that starts a test cluster, for use in `async with`.

    For example, `open_lab(a=0, b=2)` starts node "a" without GPUs and node "b" with two GPUs. Pass `has_key=True` to
    encrypt the gossip. The test fails if any agent logs an error.
    """

    @contextlib.asynccontextmanager
    async def open_lab(*, has_key=False, **gpus_by_node):
        log_processors = [structlog.processors.format_exc_info]
        with structlog.testing.capture_logs(log_processors) as log, trio.fail_after(PATIENCE):
            async with trio.open_nursery() as nursery:
                lab = Lab(nursery, tmp_path, has_key=has_key)
                for name, gpus in gpus_by_node.items():
                    # Wait for the nodes to know each other only once, after the last node has started.
                    is_last_node = name == list(gpus_by_node)[-1]
                    await lab.add(name, gpus, known=is_last_node)
                yield lab
                for name in list(lab._agents):
                    nursery.start_soon(functools.partial(lab.stop, name))
        errors = [entry for entry in log if entry["log_level"] == "error"]
        assert not errors, "\n".join(entry.get("exception", str(entry)) for entry in errors)

    return open_lab

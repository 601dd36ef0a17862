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

# Seconds for one test on a loaded machine. Its agents share one thread, and the largest need 10 s of CPU time.
PATIENCE = 240


class Lab:
    """Agents in one process, which call each other on loopback. `lab[name]` is the embedded agent."""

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
        """Starts a node with 8 CPUs, 64 GiB and GPUs of 24 GiB. `known`: waits until all nodes know each other."""
        labels = {"os": "linux", "ram_mb": 65536, "cpu_count": 8, "cpu_usable_milli": 8000}
        labels |= {"gpu_nvidia": True, "gpu_count": gpus, "gpu_vram_mb": 24576} if gpus else {}
        labels |= {} if rack is None else {"rack": rack}
        self._tables[name] = {"labels": labels, **tables}
        return await self.start(name, known=known)

    async def start(self, name, *, known=True):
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
            await self.until(self._all_know_each_other)
        return self[name]

    def _all_know_each_other(self):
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
        """Ends an agent without a leave, so that the others only notice its silence."""
        del self._agents[name]
        stop, stopped = self._stops.pop(name)
        stop.set()
        await stopped.wait()

    async def call(self, name, call, /, **arguments):
        return await self[name]._run_command(call, arguments)

    def books(self, name):
        return self[name]._handle.claims

    def held(self):
        """Returns the ids of the claims by the name of their node, from the ledgers themselves."""
        held = {name: [claim.claim_id for claim in self.books(name).ledger] for name in self._agents}
        return {name: ids for name, ids in held.items() if ids}

    def waiting(self):
        """Returns the ids of the waiters whose wait group has a ticket at some node, and those that tickets name."""
        tickets = [ticket.request for name in self._agents for ticket in self.books(name).wait_queue]
        groups = {ticket.ticket for ticket in tickets}
        waiters = [
            each for agent in self._agents.values() for each in agent._agent.api.coordinator.waitlist.waiting_requests()
        ]
        placed = [waiter for waiter in waiters if waiter.wait_group_id in groups]
        left_behind = [ticket for ticket in tickets if all(ticket.ticket != waiter.wait_group_id for waiter in placed)]
        return {each.claim_id for each in (*placed, *left_behind)}

    async def until(self, holds):
        while not holds():  # noqa: ASYNC110 - the agents have no event for it
            await trio.sleep(0.005)

    async def until_empty(self):
        """Waits until no claim and no ticket is left. Fails before a ticket or a tentative claim could expire."""
        with trio.move_on_after(5):
            await self.until(lambda: not self.held() and not self.waiting())
        assert (self.held(), self.waiting()) == ({}, set())


@pytest.fixture
def open_lab(tmp_path):
    """Opens a lab whose nodes are given as name=number of GPUs."""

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

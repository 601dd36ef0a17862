"""Whole agents in virtual time, with real state directories, encryption and API calls.

The network, the name server, threads and clocks are simulated. No packet is lost, and none leaves the process.
"""

import functools
import ipaddress
import os
import random
import secrets
import socket
import tempfile
import time
from pathlib import Path

import pytest
import trio
import trio.testing
from shoal.agent.api.registry import Command
from shoal.agent.callers.caller import Caller, Level
from shoal.agent.config.config import Config
from shoal.agent.daemon import parts
from shoal.agent.daemon.agent import Agent
from shoal.agent.log import Log
from shoal.agent.net import clone_check, driver, endpoint, links
from shoal.agent.net.address_choice import ChosenHost
from shoal.agent.net.udp import TrafficCounter
from shoal.agent.node import clock, identity, vitals
from shoal.agent.node.state import directory
from shoal.capabilities import survey
from shoal.gossip.values.effects import ConnectionRefused, TimedOut
from shoal.gossip.wire.keyring import key_id, key_text

PORT = 7931
MINUTE, HOUR, DAY = 60, 3600, 86400
_ADMIN = Caller(0, frozenset(), Level.ADMIN)


class Plug:
    """The UDP socket and the TCP server of one agent."""

    ipv6_scope_id = 0
    serve = invitation_handler = None

    def __init__(self, lab, host):
        self.address, self.received, self.sent = (host, PORT), TrafficCounter(), TrafficCounter()
        self._lab, self._datagrams, self._readers = lab, [], trio.lowlevel.ParkingLot()
        self.is_open = True
        lab.plugs[self.address] = self

    def send(self, data, to):
        if not self.is_open:
            return False
        if other := self._lab.plugs.get(to):
            other._datagrams.append((data, self.address))
            other._readers.unpark()
        else:
            self._lab.unheard.append((to[0], data))
        return True

    async def wait_readable(self):
        if not self._datagrams:
            await self._readers.park()

    def read_waiting_datagrams(self):
        datagrams, self._datagrams = self._datagrams, []
        return datagrams

    def discard_waiting_datagrams(self):
        return len(self.read_waiting_datagrams())

    def read_delivery_errors(self):
        return ()

    def as_server(self, serve, _count):
        self._serve = serve
        return self

    async def run(self):
        self.serve = self._serve

    def close(self):
        if self.is_open:
            self.is_open = False
            del self._lab.plugs[self.address]
            self._readers.unpark()


class Machine:
    """A machine with its configuration and its disk. `agent` is None while the machine is off."""

    def __init__(self, lab, name, seeds):
        self.lab, self.name, self.seeds = lab, name, seeds
        self.host, self.key = lab.free_hosts()[0], lab.key
        self.state = lab.folder / str(len(lab.machines))
        self.agent = self.node_id = self.started_at = None
        self.key_ids = ()
        """The keys that the agent had when it last stopped."""

    def __repr__(self):
        return self.name

    async def start(self):
        gossip = {"bind": f"{self.host}:{PORT}", "seeds": [f"{host}:{PORT}" for host in self.seeds]}
        if self.key:
            file = self.state.with_suffix(".key")
            file.touch(0o600)
            file.write_text(key_text(self.key))
            gossip["key_file"] = str(file)
        else:
            gossip["allow_plaintext"] = True
        node, detect = {"name": self.name, "state_dir": str(self.state)}, {"enabled": False, "labels_dir": ""}
        self.agent = Agent(Config.of({"node": node, "gossip": gossip, "api": "none", "detect": detect}))
        await self.lab.nursery.start(self._run)
        self.node_id, self.started_at = self.agent.handle.node_id, trio.current_time()

    async def _run(self, task_status):
        with trio.CancelScope() as self._power:
            await self.agent.run(task_status)

    async def shut_down(self):
        self.agent.stop()
        await self._stopped()

    async def lose_power(self):
        self.agent.parts.state.save = lambda *_, **__: None
        self.lab.plugs[self.host, PORT].close()
        self._power.cancel()
        await self._stopped()

    async def _stopped(self):
        await self.agent.stopped.wait()
        if self.key:
            self.key_ids = self.agent.parts.keys.ring.ids
        self.agent = None

    async def restart(self):
        await self.shut_down()
        await self.start()

    def move(self, host):
        self.host = host
        if self.agent:
            self.agent.parts.address_watcher._rebind_if_changed(ChosenHost(host))
            self.agent.parts.address_watcher._announce_new_address((host, PORT))

    async def call(self, name, **arguments):
        call = self.agent.api.get_call(name)
        answer = call.run(self.agent.api.request(call, arguments, _ADMIN))
        return await answer if isinstance(call, Command) else answer

    def members(self, *states):
        return {each.node_id: each for each in self.agent.handle.view if each.state.value in states}

    def cluster(self):
        """Returns the running machines that this one shows alive, itself included."""
        return [each for each in self.lab.running if each.node_id in self.members("alive")]

    def missed(self):
        status = self.agent.handle.status()
        return {peer["node_id"]: peer["name"] for peer in status["missed"] + status["long_dead"]}

    def stored(self):
        return (self.state / "peers.json").read_text()

    async def rotate(self, key):
        """Takes the steps of `shoal keys rotate`. Returns the machines that hold it up, and `not_awaited`."""
        not_awaited = (await self.call("keys_rotate", key=key_text(key)))["not_awaited"]
        await self._until_all(key, "have")
        await self.call("keys_use", id=key_id(key))
        if awaited := (await self._until_all(key, "using"))["gone_lacking"]:
            return awaited, not_awaited
        for old in (await self.call("keys_list"))["keys"]:
            if not old["in_use"]:
                await self.call("keys_remove", id=old["id"])
        await trio.sleep(15)  # removed keys are accepted for 10 s
        self.lab.key = key
        return [], not_awaited

    async def _until_all(self, key, field):
        with trio.fail_after(5 * MINUTE):
            while True:
                ring = await self.call("keys_list")
                row = next(each for each in ring["keys"] if each["id"] == key_id(key))
                if row[field] == ring["members"]:
                    return row
                await trio.sleep(1)


class Lab:
    """The machines and their network. `unheard`: the datagrams to hosts that were off. `lookups`: the names asked."""

    def __init__(self, folder, rng, has_key):
        self.folder, self.rng = folder, rng
        self.key = rng.randbytes(32) if has_key else None
        self.clock = trio.testing.MockClock(autojump_threshold=0)
        self.machines, self.plugs, self.unheard, self.lookups = [], {}, [], []
        self.resolves_names = False
        self.unused_hosts = []  # addresses that the name server lists first for every name
        self.nursery = None

    @property
    def running(self):
        return [each for each in self.machines if each.agent]

    def free_hosts(self):
        taken = {each.host for each in self.machines}
        return [host for number in range(1, 99) if (host := f"192.0.2.{number}") not in taken]

    async def add(self, *names):
        """Starts new machines, and lets them meet. As after `shoal init`, only the first machine has no seed."""
        for name in names:
            self.machines.append(Machine(self, name, [each.host for each in self.running[:1]]))
            await self.machines[-1].start()
        await trio.sleep(10)
        return self.machines[-len(names) :]

    async def skip(self, seconds):
        """Lets a long time pass in jumps, which the agents take neither for a pause nor for a silence of the others."""
        while seconds > 0:
            await trio.testing.wait_all_tasks_blocked()
            self.clock.jump(min(seconds, 1.1 * DAY))
            seconds -= 1.1 * DAY
            for machine in self.running:
                machine.agent.parts.driver._awake_at = trio.current_time()
                if len(machine.cluster()) > 1:
                    machine.agent.parts.node._core.health.last_contact = trio.current_time()
            await trio.sleep(5)

    async def _ask(self, to, payload, within, _zone, *, source, **_):
        await trio.sleep(0.001)
        if to not in self.plugs or self.plugs[to].serve is None:
            await trio.sleep(within)
            return TimedOut()
        return await self.plugs[to].serve(payload, (source, 50000)) or ConnectionRefused()

    async def _resolve(self, host, port, **_):
        try:
            hosts = [str(ipaddress.ip_address(host))]
        except ValueError:
            self.lookups.append(host)
            hosts = [each.host for each in self.running if each.name == host and self.resolves_names]
            hosts = [*self.unused_hosts, *hosts]
        return [(socket.AF_INET, socket.SOCK_DGRAM, 0, "", (each, port)) for each in hosts]

    def replace_world(self, patch):
        now, rng = self.clock.current_time, self.rng

        async def in_this_thread(function, *args, **_):
            await trio.lowlevel.checkpoint()
            return function(*args)

        patch(endpoint, "bind_udp_and_tcp", lambda host, _port: 2 * (Plug(self, host),))
        patch(driver, "TcpServer", Plug.as_server)
        patch(driver, "send_tcp_request", self._ask)
        patch(clone_check, "send_tcp_request", self._ask)
        patch(trio.socket, "getaddrinfo", self._resolve)
        patch(trio.to_thread, "run_sync", in_this_thread)
        patch(links.LinkClassifier, "link_to", lambda *_: ("", False))
        # Clocks. Each start of an agent follows a boot.
        patch(time, "monotonic", now)
        patch(time, "clock_gettime", lambda _clock: now())
        patch(time, "time", lambda: 1.8e9 + now())
        patch(time, "time_ns", lambda: int(1e9 * time.time()))
        patch(parts, "Clock", functools.partial(clock.Clock, time.time))
        patch(identity, "_boot_fingerprint", lambda: rng.randbytes(8).hex())
        # Chance, including the order of trio's tasks.
        patch(random, "SystemRandom", lambda: rng)
        patch(secrets, "token_bytes", rng.randbytes)
        patch(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch(trio._core._run, "_r", random.Random(rng.random()))
        # The load and the hardware of the real machine must not change a run.
        patch(vitals, "SAMPLE_SECONDS", DAY)
        patch(links, "CHECK_SECONDS", DAY)
        patch(directory, "RETRY_SECONDS", DAY)
        patch(survey, "PROBES", ())
        patch(os, "fsync", lambda _file: None)
        patch(Log, "_log_event", lambda *_: None)


def simulate(scene, seed=0, *, has_key=True):
    """Runs `await scene(lab)`."""

    async def main():
        async with trio.open_nursery() as lab.nursery:
            await scene(lab)
            lab.nursery.cancel_scope.cancel()

    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as monkeypatch:
        lab = Lab(Path(folder), random.Random(seed), has_key)
        lab.replace_world(monkeypatch.setattr)
        trio.run(main, clock=lab.clock)

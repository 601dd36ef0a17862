"""Runs complete agents in one process and in virtual time, with real state directories, encryption and API calls.

The network, DNS, threads and clocks are simulated. No packet is lost, and no packet leaves the process. A test passes
its scenario to `simulate`.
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


class FakeSocket:
    """Stands in for an agent's UDP socket and TCP server, so that simulated agents communicate in memory."""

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
    """A simulated machine with its configuration and its state directory. `agent` is None while the machine is off."""

    def __init__(self, lab, name, seeds):
        self.lab, self.name, self.seeds = lab, name, seeds
        self.host, self.key = lab.free_hosts()[0], lab.key
        self.state = lab.folder / str(len(lab.machines))
        self.agent = self.node_id = self.started_at = None
        self.key_ids = ()
        """The ids of the encryption keys that the machine's agent had when it last stopped."""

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
        await self._wait_until_stopped()

    async def lose_power(self):
        """Stops the agent abruptly, so that it can neither save its state nor tell other nodes that it is leaving."""
        self.agent.parts.state.save = lambda *_, **__: None
        self.lab.plugs[self.host, PORT].close()
        self._power.cancel()
        await self._wait_until_stopped()

    async def _wait_until_stopped(self):
        await self.agent.stopped.wait()
        if self.key:
            self.key_ids = self.agent.parts.keys.ring.ids
        self.agent = None

    async def restart(self):
        await self.shut_down()
        await self.start()

    def move(self, host):
        """Changes the machine's IP address to `host`. A running agent rebinds and announces the new address."""
        self.host = host
        if self.agent:
            self.agent.parts.address_watcher._rebind_if_host_changed(ChosenHost(host))
            self.agent.parts.address_watcher._announce_new_address((host, PORT))

    async def call(self, name, **arguments):
        """Makes the API call `name` on this machine's agent as an administrator, and returns the response."""
        call = self.agent.api.get_call(name)
        answer = call.run(self.agent.api.validate_request(call, arguments, _ADMIN))
        return await answer if isinstance(call, Command) else answer

    def members(self, *states):
        """Returns the cluster members that this machine's agent shows in one of the given states, by node id."""
        return {each.node_id: each for each in self.agent.handle.view if each.state.value in states}

    def cluster(self):
        """Returns the running machines that this machine's agent lists as alive, including this machine."""
        return [each for each in self.lab.running if each.node_id in self.members("alive")]

    def missed(self):
        """Returns the names of the peers that the agent reports as missing, by node id.

        A peer is missing if the agent has not seen it since starting, or if it has been dead for a day.
        """
        status = self.agent.handle.status()
        return {peer["node_id"]: peer["name"] for peer in status["missed"] + status["long_dead"]}

    def stored(self):
        return (self.state / "peers.json").read_text()

    async def rotate(self, key):
        """Replaces the cluster's encryption key with `key`, in the same steps as `shoal keys rotate`.

        Offline nodes cannot receive the new key. Returns two lists of their names: the nodes that the rotation is
        waiting for, and the nodes that it has given up on.
        """
        # Distribute the new key, and start to encrypt with it once all online members have it.
        not_awaited = (await self.call("keys_rotate", key=key_text(key)))["not_awaited"]
        await self._wait_for_all_members(key, "have")
        await self.call("keys_use", id=key_id(key))
        # If the rotation is waiting for an offline node, keep the old keys so that this node can still rejoin.
        if awaited := (await self._wait_for_all_members(key, "using"))["gone_lacking"]:
            return awaited, not_awaited
        for old in (await self.call("keys_list"))["keys"]:
            if not old["in_use"]:
                await self.call("keys_remove", id=old["id"])
        # Wait until the agents reject the old keys. An agent still accepts a key for 10 s after its removal.
        await trio.sleep(15)
        self.lab.key = key
        return [], not_awaited

    async def _wait_for_all_members(self, key, field):
        """Polls the API call `keys_list` until the encryption key `key` has reached all members of the cluster.

        With `field="have"`, all members must have stored the key. With `field="using"`, all must encrypt with it.
        Returns the entry for that key in the last response.
        """
        with trio.fail_after(5 * MINUTE):
            while True:
                ring = await self.call("keys_list")
                row = next(each for each in ring["keys"] if each["id"] == key_id(key))
                if row[field] == ring["members"]:
                    return row
                await trio.sleep(1)


class Lab:
    """A set of simulated machines, with their network and their DNS server.

    Attributes:
        unheard: The (host, data) of each datagram that was sent to an address at which no agent was running.
        lookups: The host names that the agents have looked up in DNS.
        resolves_names: If True, DNS resolves the name of a running machine to the machine's address.
    """

    def __init__(self, folder, rng, has_key):
        self.folder, self.rng = folder, rng
        self.key = rng.randbytes(32) if has_key else None
        self.clock = trio.testing.MockClock(autojump_threshold=0)
        self.machines, self.plugs, self.unheard, self.lookups = [], {}, [], []
        self.resolves_names = False
        # Extra IP addresses that the simulated DNS server puts at the start of its answer for every host name.
        self.unused_hosts = []
        self.nursery = None

    @property
    def running(self):
        return [each for each in self.machines if each.agent]

    def free_hosts(self):
        taken = {each.host for each in self.machines}
        return [host for number in range(1, 99) if (host := f"192.0.2.{number}") not in taken]

    async def add(self, *names):
        """Starts a new machine for each name, waits 10 s for the machines to join the cluster, and returns them.

        Each new machine joins through the first running machine. If no machine is running, the new machine starts a
        cluster of its own, as after `shoal init`.
        """
        for name in names:
            self.machines.append(Machine(self, name, [each.host for each in self.running[:1]]))
            await self.machines[-1].start()
        await trio.sleep(10)
        return self.machines[-len(names) :]

    async def skip(self, seconds):
        """Fast-forwards the virtual clock by `seconds`, in jumps of up to about a day, to test long timeouts."""
        while seconds > 0:
            await trio.testing.wait_all_tasks_blocked()
            self.clock.jump(min(seconds, 1.1 * DAY))
            seconds -= 1.1 * DAY
            # Hide the jump from the agents. They would otherwise conclude that their process had been paused, or that
            # their peers had gone silent.
            for machine in self.running:
                machine.agent.parts.driver._last_resumed_at = trio.current_time()
                if len(machine.cluster()) > 1:
                    machine.agent.parts.node._core.health.last_contact = trio.current_time()
            await trio.sleep(5)

    async def _send_tcp_request(self, to, payload, within, _zone, *, source, **_):
        """Simulates a TCP request to the address `to`, and returns the response.

        If no agent listens at that address, the request times out after `within` seconds.
        """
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
        """Replaces the agents' network, threads, clocks and randomness with deterministic, simulated versions.

        `patch` is a function like `monkeypatch.setattr`.
        """
        now, rng = self.clock.current_time, self.rng

        async def in_this_thread(function, *args, **_):
            await trio.lowlevel.checkpoint()
            return function(*args)

        # Keep all network traffic in memory, and run the work of other threads in the calling thread.
        patch(endpoint, "bind_udp_and_tcp", lambda host, _port: 2 * (FakeSocket(self, host),))
        patch(driver, "TcpServer", FakeSocket.as_server)
        patch(driver, "send_tcp_request", self._send_tcp_request)
        patch(clone_check, "send_tcp_request", self._send_tcp_request)
        patch(trio.socket, "getaddrinfo", self._resolve)
        patch(trio.to_thread, "run_sync", in_this_thread)
        patch(links.LinkClassifier, "link_to", lambda *_: ("", False))
        # Make all clocks show the virtual time.
        patch(time, "monotonic", now)
        patch(time, "clock_gettime", lambda _clock: now())
        patch(time, "time", lambda: 1.8e9 + now())
        patch(time, "time_ns", lambda: int(1e9 * time.time()))
        patch(parts, "Clock", functools.partial(clock.Clock, time.time))
        # Return a new boot id each time, so that every start of an agent looks like the first start after a reboot.
        patch(identity, "_boot_fingerprint", lambda: rng.randbytes(8).hex())
        # Derive all randomness from the seed, including the order in which trio runs its tasks.
        patch(random, "SystemRandom", lambda: rng)
        patch(secrets, "token_bytes", rng.randbytes)
        patch(trio._core._run, "_ALLOW_DETERMINISTIC_SCHEDULING", True)
        patch(trio._core._run, "_r", random.Random(rng.random()))
        # Keep the real machine from affecting a run: turn off hardware probes, frequent sampling, disk syncs and logs.
        patch(vitals, "SAMPLE_SECONDS", DAY)
        patch(links, "CHECK_SECONDS", DAY)
        patch(directory, "RETRY_SECONDS", DAY)
        patch(survey, "PROBES", ())
        patch(os, "fsync", lambda _file: None)
        patch(Log, "_log_event", lambda *_: None)


def simulate(scene, seed=0, *, has_key=True):
    """Runs the async test scenario `scene` in virtual time, and passes it a new `Lab` in which to start machines.

    With `has_key`, the agents encrypt their traffic with a shared key.
    """

    async def main():
        async with trio.open_nursery() as lab.nursery:
            await scene(lab)
            lab.nursery.cancel_scope.cancel()

    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as monkeypatch:
        lab = Lab(Path(folder), random.Random(seed), has_key)
        lab.replace_world(monkeypatch.setattr)
        trio.run(main, clock=lab.clock)

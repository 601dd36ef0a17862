"""Lets one real agent join a large cluster, and measures its time, memory and idle CPU. Prints a table.

    sudo .venv/bin/python tests/bench/joining.py --members 100 1000 5000 10000
    sudo .venv/bin/python tests/bench/joining.py --members 1000 10000 --beside PYTHON

Needs cc, and runs in network and process namespaces of its own. Exits with 1 if the join costs more than twice as much
CPU time for each member in the largest cluster as among 1000. With `--beside`, it only compares the join's CPU time
with that of the release which is installed for PYTHON. Both join at the same time, each a cluster of its own, so
they meet the same load. The ratio is the median of the rounds.

This script plays all other members, each at an address of loopback. They have the sections of a real agent with a key
and eight GPUs on a fake driver, with names and GPUs of their own. The gossip core serves their table. They answer every
ping, and one pings the agent each second; these packets relay as many vitals as the budget allows. So "idle" is a
cluster in which only loads change. A join lasts until the agent has the whole table and comes to rest. Its CPU time
includes the write of the known peers that follows.
"""

import argparse
import base64
import contextlib
import math
import os
import random
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import trio
from fleet import usage
from shoal.agent import Client
from shoal.agent.cluster.known_peers import MIN_SAVE_DELAY_SECONDS
from shoal.agent.errors import TryAgain
from shoal.agent.late_imports import SNAPSHOT_DELAY_SECONDS
from shoal.agent.node.gpu_owner.section import OwnershipPayload, short_digest
from shoal.gossip import Identity, Node, Rank, SectionKind, Send, Settings, State, Vitals
from shoal.gossip.state.member_entry import MemberEntry
from shoal.gossip.values.member import MemberStatus, Section
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire import items
from shoal.gossip.wire.keyring import KeyRing
from shoal.gossip.wire.messages import MemberRow, MessageFlag, Ping, SectionVersion, SenderStatus, TableSummary
from shoal.gossip.wire.seal import Seal

sys.path.insert(0, str(Path(__file__).parents[1] / "system"))
from fake_nvidia import FakeDriver, gpu, uuid_of

KEY = os.urandom(32)
SEED = ("127.0.0.1", 7931)
AGENT = ("127.0.0.1", 7932)
NAME = "joiner"
GPUS = 8
BASE_MEMBERS, MOST_RATIO = 1000, 2.0
# The agent is at rest when it runs, or waits for a core, for less than this share of `REST_SECONDS`.
REST_SHARE, REST_SECONDS = 0.25, 1.0
JOIN_LIMIT_SECONDS = 300
_IP_PKTINFO = 8
_PKTINFO = struct.Struct("I4s4s")  # interface, local address, destination address; see ip(7)
_LENGTH = struct.Struct("<I")


def own_sections(template, number):
    """Returns the sections of the template, with the name, machine and GPUs of another member."""
    payloads = {}
    for kind, section in template.sections.items():
        payload = section.payload.replace(NAME.encode(), f"n{number:05d}".encode())
        for card in range(GPUS):
            payload = payload.replace(uuid_of(card).encode(), uuid_of(GPUS * number + card).encode())
        if kind == SectionKind.OWNERSHIP:
            owned = OwnershipPayload.decode(payload)
            gpus = tuple(each._replace(key=short_digest(f"{number} {each.key}")) for each in owned.gpus)
            payload = owned._replace(machine=short_digest(str(number)), gpus=gpus).encode()
        payloads[kind] = Section(1, 1, items.section_digest(payload), payload)
    return payloads


class Crowd:
    """The seed and all invented members, behind one port."""

    def __init__(self, template, count):
        self.chance, self.settings, self.began = random.Random(1), Settings(), time.monotonic()
        self.seal = Seal(KeyRing.of([KEY]), self.settings.cluster, random.SystemRandom())
        identity = Identity(node_id=self.chance.randbytes(16), generation=1, boot_id=bytes(8))
        self.node = Node(identity, self.settings, self.chance, advertise=SEED, seal=self.seal)
        self.table = self.node._core.table
        self.members = [self._invent(template, number) for number in range(1, count + 1)]
        self.agent_hash = None
        self.udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        self.udp.bind(("", SEED[1]))

    def _invent(self, template, number):
        address = (f"127.1.{number // 250}.{1 + number % 250}", SEED[1])
        sections = own_sections(template, number)
        heads = tuple(SectionVersion(kind, 1, sections[kind].digest) for kind in sorted(sections))
        claim = MemberStatus(self.chance.randbytes(16), 1, 0, Rank.ALIVE, address)
        entry = MemberEntry(MemberRow(claim, heads), State.ALIVE, self.began)
        entry.sections = sections
        self._measure(entry)
        self.table.add(entry, self.began)
        self.table.living.add(entry.node_id)
        return entry

    def _measure(self, entry):
        entry.vitals_at = time.monotonic()
        ticks, load = 1 + int(10 * (entry.vitals_at - self.began)), self.chance.randrange(6400)
        entry.vitals = Vitals(counter=ticks, load1_centi=load, ram_available_mb=500_000 - 50 * load).pack()
        return entry.vitals

    def _send_as(self, member, kind, request, target=b""):
        """Sends a ping or an ack, with the sender's vitals and half of a second's budget for those of others."""
        record = member.sections[SectionKind.RECORD]
        summary = TableSummary(record.version, record.digest, self.table.hash, 0, self.table.bucket_hashes[0])
        flags = MessageFlag.VITALS | MessageFlag.QUIET_TABLE
        parts = [wire.pack_probe_header(kind, request, SenderStatus(*member.status[:3]), flags, summary), target]
        parts.append(self._measure(member))
        relayed = self.chance.choices(self.members, k=int(self.settings.vitals_budget / 2 / items.VITALS_ITEM_BYTES))
        parts += [items.pack_vitals(other.node_id, 1, 0.0, self._measure(other)) for other in relayed]
        self.send_from(member, b"".join(parts))

    def send_from(self, member, message):
        source = _PKTINFO.pack(0, socket.inet_aton(member.status.address[0]), bytes(4))
        self.udp.sendmsg([self.seal.wrap(message, AGENT)], [(socket.IPPROTO_IP, _IP_PKTINFO, source)], 0, AGENT)

    def _execute(self, effects):
        """The seed only answers: it has no timers, and asks nothing."""
        for effect in effects:
            if type(effect) is Send and effect.to == AGENT:
                self.udp.sendto(effect.data, effect.to)

    async def answer_datagrams(self):
        reader = Seal(KeyRing.of([KEY]), self.settings.cluster, random.SystemRandom())  # a seal opens a frame once
        while True:
            await trio.lowlevel.wait_readable(self.udp)
            data, source = self.udp.recvfrom(2048)
            message = wire.decode_message(reader.unwrap(data))
            if summary := getattr(message, "summary", None):
                self.agent_hash = summary.table_hash
            target = self.table.get(message.target) if isinstance(message, Ping) else None
            if target is not None and target.status.address != SEED:
                self._send_as(target, wire.ACK, message.request_id)
            else:
                self._execute(self.node.receive(data, source, time.monotonic()))

    async def answer_stream(self, stream):
        data = b""
        try:
            while len(data) < _LENGTH.size or len(data) < _LENGTH.size + _LENGTH.unpack_from(data)[0]:
                if not (more := await stream.receive_some()):
                    return
                data += more
            reply, effects = self.node.serve(data[_LENGTH.size :], AGENT, time.monotonic())
            self._execute(effects)
            if reply is not None:
                await stream.send_all(_LENGTH.pack(len(reply)) + reply)
        except trio.BrokenResourceError:
            pass  # the agent has given up, and asks again

    async def ping(self):
        while True:
            await trio.sleep(self.settings.probe_interval)
            if self.members and (agent := self.agent()) is not None:
                target = wire.pack_ping_target(
                    agent.node_id, agent.status.generation, Rank.ALIVE, agent.status.incarnation
                )
                self._send_as(self.chance.choice(self.members), wire.PING, self.chance.getrandbits(64), target)

    def agent(self):
        last = self.table.get(next(reversed(self.table._entries)))
        return last if last.status.address == AGENT else None

    async def serve(self, task_status):
        with self.udp:
            async with trio.open_nursery() as nursery:
                await nursery.start(trio.serve_tcp, self.answer_stream, SEED[1])
                nursery.start_soon(self.answer_datagrams)
                nursery.start_soon(self.ping)
                task_status.started()


def start_agent(python, directory):
    (directory / "key").touch(0o600)
    (directory / "key").write_bytes(base64.b64encode(KEY))
    (directory / "shoal.toml").write_text(
        f'[node]\nname = "{NAME}"\nstate_dir = "{directory}/state"\n[api]\nsocket = "{directory}/socket"\n'
        f'[gossip]\nbind = "{AGENT[0]}:{AGENT[1]}"\nkey_file = "{directory}/key"\n[log]\nlevel = "warning"\n'
    )
    driver = FakeDriver(directory / "driver", *map(gpu, range(GPUS)))
    command = [*python.split(), "-m", "shoal.agent.cli", "run", "--config", str(directory / "shoal.toml")]
    return subprocess.Popen(command, env=os.environ | driver.environment, stdin=subprocess.DEVNULL)


def cpu_seconds(pid):
    return time.clock_gettime((~pid << 3) | 2)  # the clock that clock_getcpuclockid(3) names


def runnable_seconds(pid):
    """Returns for how long the main thread has run or waited for a core, plus the CPU time of the other threads.

    CPU time alone would mistake a starved process for an idle one.
    """
    waited_ns = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1])
    return cpu_seconds(pid) + waited_ns / 1e9


async def at_rest(pid, is_done):
    """Returns the time at which the agent's last work ended, once `is_done` holds."""
    samples, ended = [], time.monotonic()
    with trio.fail_after(JOIN_LIMIT_SECONDS):
        while True:
            await trio.sleep(REST_SECONDS / 10)
            samples.append(runnable_seconds(pid))
            if len(samples) > 10 and samples[-1] - samples[-11] < REST_SHARE * REST_SECONDS:
                if is_done():
                    return ended
            else:
                ended = time.monotonic() - REST_SECONDS


async def measure(template, count, python, idle_seconds=0):
    """Returns the figures of a join to `count` members, and the agent's entry in their table."""
    crowd = Crowd(template, count)
    with tempfile.TemporaryDirectory() as name:
        path = Path(name) / "socket"
        process = start_agent(python, Path(name))

        async def call(name, arguments):
            def ask():
                with Client(str(path), timeout=JOIN_LIMIT_SECONDS) as client:
                    return client.call(name, arguments)

            return await trio.to_thread.run_sync(ask)

        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(crowd.serve)
                await at_rest(process.pid, path.exists)
                await call("status", {})
                if count:  # the copy of its source, which an agent makes once, is no part of a join
                    await trio.sleep(SNAPSHOT_DELAY_SECONDS)
                await at_rest(process.pid, path.exists)
                began, cpu, alone = time.monotonic(), cpu_seconds(process.pid), usage(process.pid)["rss"]
                with contextlib.suppress(TryAgain):  # the call waits for 5 s only, and the join goes on
                    await call("join", {"addresses": [f"{SEED[0]}:{SEED[1]}"]})
                ended = await at_rest(process.pid, lambda: crowd.agent_hash == crowd.table.hash)
                await trio.sleep(2 * MIN_SAVE_DELAY_SECONDS if count else 0)  # until the agent stores its peers
                await at_rest(process.pid, lambda: True)
                cpu = cpu_seconds(process.pid) - cpu
                idle = await idle_percent(process.pid, idle_seconds)
                memory = usage(process.pid)["rss"]
                found = await call(
                    "members", {"labels": False, "states": ["alive"], "requirement": f"gpu_count={GPUS}"}
                )
                assert len(found["nodes"]) == count + 1, f"the agent lists {len(found['nodes'])} nodes with GPUs"
                nursery.cancel_scope.cancel()
        finally:
            process.kill()
            process.wait()
    figures = {
        "join, s": ended - began,
        "join, CPU s": cpu,
        "CPU ms a member": 1000 * cpu / max(count, 1),
        "memory, MiB": memory,
        "KiB a member": 1024 * (memory - alone) / max(count, 1),
        "idle CPU, %": idle,
    }
    return figures, crowd.agent()


async def idle_percent(pid, seconds):
    if not seconds:
        return math.nan
    await trio.sleep(12)  # for 10 s after a join, an agent sends its vitals each second
    cpu = cpu_seconds(pid)
    await trio.sleep(seconds)
    return 100 * (cpu_seconds(pid) - cpu) / seconds


def cpu_seconds_of_join(python, count):
    line = [sys.executable, __file__, "--python", python, "--members", str(count), "--idle", "0"]
    table = subprocess.run(line, capture_output=True, text=True, check=True).stdout
    return float(table.partition(f"| {count} |")[2].split("|")[1])


def compare(options):
    print("| members | join, CPU s | that of the release | ratio |\n| --- | --- | --- | --- |")
    pythons = options.python, options.beside
    for count in options.members:
        with ThreadPoolExecutor() as threads:
            rounds = [[*threads.map(cpu_seconds_of_join, pythons, [count] * 2)] for _ in range(options.rounds)]
        columns = *zip(*rounds, strict=True), [ours / theirs for ours, theirs in rounds]
        print(f"| {count} | {' | '.join(f'{statistics.median(column):.2f}' for column in columns)} |", flush=True)


async def bench(options):
    _, template = await measure(None, 0, options.python)
    sizes = {SectionKind(kind).name.lower(): len(section.payload) for kind, section in template.sections.items()}
    print(f"bytes of the sections of a member: {sizes}\n")
    costs = {}
    for count in options.members:
        figures, _ = await measure(template, count, options.python, options.idle)
        if not costs:
            print(f"| members | {' | '.join(figures)} |\n|{' --- |' * (len(figures) + 1)}")
        print(f"| {count} | {' | '.join(f'{value:.2f}' for value in figures.values())} |", flush=True)
        costs[count] = figures["CPU ms a member"]
    if BASE_MEMBERS not in costs:
        return 0
    ratio = costs[max(costs)] / costs[BASE_MEMBERS]
    print(f"\nCPU time for a member at {max(costs)}, as a ratio to that at {BASE_MEMBERS}: {ratio:.2f}")
    return int(ratio > MOST_RATIO)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--members", type=int, nargs="+", default=[100, 1000, 5000, 10_000])
    parser.add_argument("--idle", type=float, default=60, help="seconds of each idle measurement; 0 for none")
    parser.add_argument("--beside", metavar="PYTHON")
    parser.add_argument("--rounds", type=int, default=3, help="joins of each release, with --beside")
    return run_in_namespaces(bench, parser)


def run_in_namespaces(bench, parser):
    parser.add_argument("--python", default=sys.executable, help="the agent's interpreter, as for another release")
    parser.add_argument("--inside", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if getattr(options, "beside", None):
        return compare(options)
    if not options.inside:
        unshare = ["unshare", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]
        return subprocess.call([*unshare, sys.executable, *sys.argv, "--inside"])
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    return trio.run(bench, options)


if __name__ == "__main__":
    sys.exit(main())

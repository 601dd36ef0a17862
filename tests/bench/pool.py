"""Measures pools with the runtime of docs/guides/own-runtime.md, and the test cluster. It takes about three minutes.

    pool.py [--rounds 3] [--agents BIN]

Four agents run as processes with the default timers, three of them with a member. `--agents` takes the `bin` directory
of another release for them. A caller on the fourth writes to one key of each slot all the time. A *stall* is the
longest time between two replies for the key whose holder fails. A power cut is SIGSTOP for the agent, so that it
answers nothing and refuses nothing, and SIGKILL for the member. Its floor is the time until the caller's agent declares
the node dead. The store is in /dev/shm, so that the stalls do not include the disk's. For the warm rows,
the same runtime has 30 slots that each load for 5 s, and the stall is the longest of all slots.

The other rows use `shoal.testing.cluster`. The script prints each figure beside its limit, and exits with 1 if one is
missed. The limits of times apply to an idle machine.
"""

import argparse
import ast
import asyncio
import contextlib
import importlib
import itertools
import os
import re
import resource
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from fleet import free_ports
from shoal import Client, aio, testing

GUIDE = Path(__file__).parents[2] / "docs/guides/own-runtime.md"
MEMBERS = "a", "b", "c"
KEYS = [f"key{number}" for number in range(300)]
IDLE_SECONDS, PATIENCE = 20, 90
WARM_SLOTS, LOAD_SECONDS = 30, 5
missed = []


def report(what, values, limit, unit=""):
    shown = " to ".join(dict.fromkeys(f"{value:.3g}" for value in (min(values), max(values))))
    is_missed = limit is not None and max(values) > limit
    missed.extend([what] * is_missed)
    bound = "" if limit is None else f"limit {limit}{unit}"
    print(f"{what:<52}{shown + unit:<20}{bound}{'  MISSED' * is_missed}", flush=True)


def until(condition):
    """Returns the seconds until the condition holds."""
    began = time.monotonic()
    while not condition():
        assert time.monotonic() < began + PATIENCE
        time.sleep(0.02)
    return time.monotonic() - began


def cpu_seconds(pid):
    # This is the clock id that clock_getcpuclockid(3) returns. It is finer than the ticks in /proc.
    return time.clock_gettime(~pid << 3 | 2)


def is_balanced(client):
    workers = client.workers("counters")
    return sorted((worker.node, worker.state) for worker in workers) == [(name, "ready") for name in MEMBERS]


def count_lost_writes(counts):
    """Each reply must be higher than the one before it."""
    return sum(later <= earlier for earlier, later in itertools.pairwise(counts))


def read_the_guides_files():
    return dict(re.findall(r"```python\n# (\w*counters\.py)\n(.*?)```", GUIDE.read_text(), re.DOTALL))


def write_the_guides_files():
    files = read_the_guides_files()
    Path("counters.py").write_text(files["counters.py"])
    warm = files["counters.py"].replace("slots=3", f"slots={WARM_SLOTS}, warm=True").replace('"counters"', '"warm"')
    load = f"    await asyncio.sleep({LOAD_SECONDS})\n    await slot.take_over()\n"
    Path("warm.py").write_text(warm.replace("    db, counts =", f"{load}    db, counts ="))
    runtime = [line for line in files["counters.py"].splitlines() if line.strip()]
    # The secret has its definition, its check, and the `return` after the check.
    secret = [line for line in runtime if re.match(r"SECRET =|.*compare_digest| +return$", line)]
    report("lines of the runtime, besides its secret", [len(runtime) - len(secret)], 30)
    tests = [node for node in ast.parse(files["test_counters.py"]).body if getattr(node, "name", "").startswith("test")]
    report("lines of each test", [test.end_lineno - test.lineno + 1 for test in tests], 15)


class Machine:
    def __init__(self, name, port, seed, python):
        self.socket = os.path.abspath(f"{name}.sock")  # noqa: PTH100 - text for the environment
        self.command = [python, "-m", "shoal.agent", "run", "--config", "empty.toml", "--name", name, "--no-detect"]
        self.command += ["--bind", f"127.0.0.1:{port}", "--join", f"127.0.0.1:{seed}", "--socket", self.socket]
        self.command += ["--label", "cpu_count=4", "--label", "ram_mb=8192", "--log-level", "error"]
        self.agent = subprocess.Popen(self.command)
        self.member = None

    def start_member(self, program="counters.py"):
        until(Path(self.socket).exists)
        self.member = subprocess.Popen([sys.executable, program], env=os.environ | {"SHOAL_API_SOCKET": self.socket})

    def kill_member(self):
        if self.member is not None:
            self.member.kill()
            self.member.wait()

    def close(self):
        self.kill_member()
        self.agent.kill()
        self.agent.wait()


async def measure_faults(machines, desk, rounds):
    add, replies = importlib.import_module("counters").add, {}
    stalls, moved = {}, []

    async def write(key):
        while True:
            count = await add(pool, key)
            replies[key].append((time.monotonic(), count))
            await asyncio.sleep(0.02)

    async def owners():
        return {key: await pool.owner(key) for key in KEYS}

    async def settle():
        await asyncio.to_thread(until, lambda: is_balanced(desk))
        await asyncio.sleep(1)

    async def stall_after(fault, name):
        before = await owners()
        key = next(key for key in replies if before[key].node == name)
        first = len(replies[key]) - 1
        await asyncio.to_thread(fault)
        while (await pool.owner(key)).node == name:  # noqa: ASYNC110 - there is no event
            await asyncio.sleep(0.01)
        answered = len(replies[key])
        await asyncio.to_thread(until, lambda: len(replies[key]) > answered + 1)
        after = await owners()
        moved.extend(after[key].instance != before[key].instance for key in KEYS if before[key].node != name)
        return max(later[0] - earlier[0] for earlier, later in itertools.pairwise(replies[key][first:]))

    async def measure_round(name, machine):
        def cut_power():
            machine.agent.send_signal(signal.SIGSTOP)
            machine.kill_member()
            stalls.setdefault("detection", []).append(until(lambda: desk.show(name).state == "dead"))

        with Client(machine.socket) as client:
            stalls.setdefault("drain", []).append(await stall_after(client.drain, name))
            client.uncordon()
        await settle()
        stalls.setdefault("kill", []).append(await stall_after(machine.kill_member, name))
        machine.start_member()
        await settle()
        stalls.setdefault("cut", []).append(await stall_after(cut_power, name))
        machine.agent.send_signal(signal.SIGCONT)
        machine.start_member()
        await asyncio.sleep(2)
        await settle()

    async with aio.Client(desk.socket_path) as shoal, shoal.pool("counters") as pool, asyncio.TaskGroup() as tasks:
        replies = {key: [] for key in {owner.instance: key for key, owner in (await owners()).items()}.values()}
        writers = [tasks.create_task(write(key)) for key in replies]
        await settle()
        for name in itertools.islice(itertools.cycle(MEMBERS), rounds):
            await measure_round(name, machines[name])
        for writer in writers:
            writer.cancel()

    report(f"healthy keys moved, of {len(moved)}", [sum(moved)], 0)
    lost = sum(count_lost_writes(count for _, count in answers) for answers in replies.values())
    report(f"acknowledged writes lost, of {sum(map(len, replies.values()))}", [lost], 0)
    report("stall at a drain", stalls["drain"], 1.5, " s")
    report("stall at a member's SIGKILL", stalls["kill"], 1.5, " s")
    report("stall at a power cut", stalls["cut"], None, " s")
    beyond = [stall - detection for stall, detection in zip(stalls["cut"], stalls["detection"], strict=True)]
    report("  beyond its detection", beyond, 1, " s")


async def measure_warm_moves(machines, desk):
    add, replies = importlib.import_module("counters").add, {}

    async def write(key):
        while True:
            count = await add(pool, key)
            replies[key].append((time.monotonic(), count))
            await asyncio.sleep(0.1)

    def drain():
        with Client(machines["a"].socket) as client:
            client.drain()
            client.wait_drained("a")
            client.uncordon()

    def restart_each():
        for name in MEMBERS:
            machines[name].member.terminate()
            machines[name].member.wait()
            machines[name].start_member("warm.py")
            until(lambda name=name: name in {member.node for member in desk.workers("warm").supervisors})

    async def stall_during(moves):
        firsts = {key: len(answers) - 1 for key, answers in replies.items()}
        await asyncio.to_thread(moves)
        ended_at = time.monotonic()
        await asyncio.to_thread(until, lambda: all(answers[-1][0] > ended_at for answers in replies.values()))
        pairs = (pair for key, first in firsts.items() for pair in itertools.pairwise(replies[key][first:]))
        return max(later[0] - earlier[0] for earlier, later in pairs)

    for name in MEMBERS:
        machines[name].kill_member()
        machines[name].start_member("warm.py")
    async with aio.Client(desk.socket_path) as shoal, shoal.pool("warm") as pool, asyncio.TaskGroup() as tasks:
        keys = {(await pool.owner(key)).labels["shoal.slot"]: key for key in KEYS}
        replies = {key: [] for key in keys.values()}
        writers = [tasks.create_task(write(key)) for key in replies]
        await asyncio.to_thread(until, lambda: all(replies.values()))
        report("stall of warm slots while none moves", [await stall_during(lambda: time.sleep(10))], None, " s")
        report(f"stall at a drain of warm slots that load for {LOAD_SECONDS} s", [await stall_during(drain)], 1, " s")
        report("stall in their rolling restart", [await stall_during(restart_each)], 1, " s")
        for writer in writers:
            writer.cancel()
    lost = sum(count_lost_writes(count for _, count in answers) for answers in replies.values())
    report(f"acknowledged writes lost, of {sum(map(len, replies.values()))}", [lost], 0)


def measure_owner(pool):
    costs = []
    for _ in range(5):
        began = time.thread_time()
        for key in KEYS * 50:
            pool.owner(key)
        costs.append(1e6 * (time.thread_time() - began) / (50 * len(KEYS)))
    report("CPU time of `owner`", costs, 10, " µs")


def measure_on_processes(python, rounds):
    with contextlib.ExitStack() as stack:
        ports, machines = free_ports(4), {}
        for name, port in zip(("desk", *MEMBERS), ports, strict=True):
            machines[name] = stack.enter_context(contextlib.closing(Machine(name, port, ports[0], python)))
        until(Path(machines["desk"].socket).exists)
        desk = stack.enter_context(Client(machines["desk"].socket))
        desk.wait(members=4, timeout=PATIENCE)
        for name in MEMBERS:
            machines[name].start_member()
        until(lambda: is_balanced(desk))

        time.sleep(3)
        pids = [machines[name].member.pid for name in MEMBERS]
        before = list(map(cpu_seconds, pids))
        time.sleep(IDLE_SECONDS)
        shares = [100 * (cpu_seconds(pid) - used) / IDLE_SECONDS for pid, used in zip(pids, before, strict=True)]
        report("an idle member's share of a core", shares, 0.3, " %")

        with desk.pool("counters") as pool:
            measure_owner(pool)
        asyncio.run(measure_faults(machines, desk, rounds))
        asyncio.run(measure_warm_moves(machines, desk))


def measure_moves():
    starts = []

    def host(slot):
        starts.append(slot.index)
        slot.ready("address")
        slot.lost.wait()

    def loads():
        return sorted(Counter(w.node for w in nodes["a"].workers("many") if w.state == "ready").values())

    with testing.cluster(a={}, b={}, c={}) as nodes, contextlib.ExitStack() as stack:
        for name in MEMBERS:
            stack.enter_context(nodes[name].pool("many", slots=32, run=host))
            if name == "a":
                until(lambda: loads() == [32])
        until(lambda: loads() == [10, 11, 11])
        time.sleep(1)
        report("moves when 32 slots go from one member to three", [len(starts) - 32], 21)


def measure_test_cluster(rounds):
    def own_and_children_cpu_seconds():
        return time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])

    def alive():
        return len(nodes["a"].members(states=["alive", "suspect"]))

    costs, detections = [], []
    for _ in range(rounds):
        began = own_and_children_cpu_seconds()
        with testing.cluster(a={}, b={}, c={}, d={}):
            pass
        costs.append(own_and_children_cpu_seconds() - began)
    with testing.cluster(a={}, b={}, c={}, d={}) as nodes:
        for fault, remedy in [(nodes.kill, nodes.restart), (nodes.partition, lambda _: nodes.heal())] * rounds:
            fault("d")
            detections.append(until(lambda: alive() == 3))
            remedy("d")
            nodes["a"].wait(members=4)
            time.sleep(1)
    report("CPU time of a test cluster of four", costs, 2, " s")
    report("  until it detects a kill or partition", detections, 2, " s")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--agents", type=Path)
    options = parser.parse_args()
    python = str(options.agents.absolute() / "python") if options.agents else sys.executable
    for name in [name for name in os.environ if name.startswith("SHOAL_")]:
        del os.environ[name]
    os.environ["COUNTERS_SECRET"] = os.urandom(16).hex()
    print(f"load average {os.getloadavg()[0]:.1f} on {os.process_cpu_count()} cores")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as directory, contextlib.chdir(directory):
        sys.path.insert(0, directory)
        Path("empty.toml").touch()
        write_the_guides_files()
        measure_on_processes(python, options.rounds)
        measure_moves()
        measure_test_cluster(options.rounds)
    sys.exit(bool(missed))


if __name__ == "__main__":
    main()

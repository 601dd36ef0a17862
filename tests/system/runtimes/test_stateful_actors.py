"""Stateful actors on real agents under seeded faults. The judge is the journal that the actors write themselves.

The seed fixes the faults and their order, but not what a process is doing at that moment.
`SHOAL_TEST_SEEDS=100-120` chooses the seeds of the big tests.
"""

import base64
import contextlib
import itertools
import json
import os
import random
import secrets
import signal
import socket
import threading
import time
from pathlib import Path

import pytest
from shoal.agent import ShoalError, supervise

RUNTIME = (Path(__file__).parent / "stateful_runtime.py").read_text()
GPU = {"gpu_nvidia": True, "gpu_count": 1, "gpu_vram_mb": 24576}
# The backoff after the few failures in a row that a test causes.
BACKOFF_SECONDS = 16
FIRST, LAST = map(int, os.environ.get("SHOAL_TEST_SEEDS", "1-3").split("-"))


class Troupe:
    """A runtime on each agent, their supervisors on the first, and clients that keep sending messages.

    `state`: the name under which all actors keep their state; by default, that of the GPU or unit that each holds.
    `most_load_s`: each load takes a random time up to this. `fates`: how the next loads end, "failed" or "killed".
    """

    def __init__(self, directory, python, eventually, seed):
        self._directory, self._python, self.until = directory, python, eventually
        self._seed, self.chance = seed, random.Random(seed)
        self.agents, self.runtimes, self.state = {}, {}, None
        self.most_load_s, self.fates = 1, []
        self._services, self._supervising, self._versions = {}, contextlib.ExitStack(), itertools.count(1)
        self._is_over, self._threads, self._rivals = threading.Event(), [], []

    def begin(self, agents, **services):
        self.desk, self._services = agents[0], services
        for agent in agents:
            self.agents[agent.name] = agent
            self.start_runtime(agent.name)
        self.supervise()
        for name in (*services, *services):
            self.repeat(self._send_messages, name)

    def start_runtime(self, node):
        program = f"import os; os.chdir({str(self._directory)!r})\n{RUNTIME}"
        self.runtimes[node] = self._python(program, node, str(self._seed))
        assert self.runtimes[node].stdout.readline() == "listening\n"

    def supervise(self):
        """Replaces the supervisors by those of the next version, and waits until their actors are ready."""
        self._supervising.close()
        version = next(self._versions)
        common = {"count": 1, "start": self._start, "socket_path": self.desk.socket, "report": print}
        blocks = [
            supervise(name, version=version, update=version > 1, **common, **wanted)
            for name, wanted in self._services.items()
        ]
        for supervisor in list(map(self._supervising.enter_context, blocks)):
            supervisor.wait(120)

    def _start(self, publish, node, labels, **wanted):
        """Lets the runtime claim for itself, or hands a claim over as the manual does."""
        order = {"publish": publish, "labels": labels, "state": self.state}
        order |= {"load_s": self.chance.uniform(0, self.most_load_s), "is_hidden": self.chance.random() < 0.5}
        order["fate"] = self.fates.pop() if self.fates else None
        # A supervisor cannot see the end of a claim that was neither published nor handed over.
        if node is not None and not order["fate"] and self.chance.random() < 0.5:
            self._ask(node, **order, wanted=wanted)
            return
        secret = secrets.token_hex(16)
        with self.desk.client() as shoal, shoal.reserve(node=node, wait=10, handover=secret, **wanted) as claim:
            self._ask(claim.node, **order, claim=claim, secret=secret)

    def _ask(self, node, seconds=15, **order):
        with socket.socket(socket.AF_UNIX) as runtime:
            runtime.settimeout(seconds)
            runtime.connect(str(self._directory / f"{node}.runtime"))
            runtime.sendall(json.dumps(order).encode() + b"\n")
            runtime.recv(1)

    def send_long_message(self, worker, seconds):
        self._ask(worker.handle, seconds + 60, to=worker.instance, message="long", seconds_of_work=seconds)

    def _send_messages(self, name):
        """Asks every node's view, because stale views and the other side of a partition have clients too."""
        for agent in self.agents.values():
            with contextlib.suppress(ShoalError, OSError), agent.client() as shoal:
                shoal.timeout = 1
                for worker in shoal.workers(name):
                    self._ask(worker.handle, 2, to=worker.instance, message=secrets.token_hex(8))

    def compete(self, node, unit, wanted):
        """Takes a GPU or unit as soon as it is free, for a moment."""
        shoal = self.agents[node].client()
        with contextlib.suppress(ShoalError), shoal, shoal.reserve(node=node, wait=2, **wanted):
            took = time.monotonic()
            self._rivals.append((unit, took, took))

    def repeat(self, action, *arguments):
        def run():
            while not self._is_over.wait(0.1):
                action(*arguments)

        self._threads.append(threading.Thread(target=run, daemon=True))
        self._threads[-1].start()

    def serving(self, name):
        """Returns the service's actor, once it is the only one, and has answered a message."""

        def only():
            with self.desk.client() as shoal:
                workers = shoal.workers(name)
            if len(workers) == 1 and workers[0].state == "ready" and self.noted("answered", actor=workers[0].instance):
                return workers[0]
            return None

        return self.until(only, f"one serving actor of {name}", 120)

    def noted(self, event, **fields):
        lines = (self._directory / "journal").read_text().split("\n")[:-1]
        return [row for row in map(json.loads, lines) if row.items() >= {"event": event, **fields}.items()]

    def spans(self):
        """Returns the unit, the begin and the end of each use of a GPU or unit."""
        left = {row["actor"]: row["at"] for row in self.noted("left")}
        return sorted([*self._rivals, *((row["unit"], row["at"], left[row["actor"]]) for row in self.noted("took"))])

    def end(self):
        self._supervising.close()
        self._is_over.set()
        for thread in self._threads:
            thread.join()


@pytest.fixture
def troupe(directory, python, eventually, seed):
    (Path(__file__).parents[1] / "embedding/store.py").copy_into(directory)
    (directory / "journal").touch()
    troupe = Troupe(directory, python, eventually, seed)
    yield troupe
    troupe.end()


@pytest.fixture
def keyed(directory):
    """Returns the gossip settings for a cluster key. Without a key, a claim can be cancelled only where it was made."""
    (directory / "key").touch(0o600)
    (directory / "key").write_bytes(base64.b64encode(os.urandom(32)))
    return {"key_file": str(directory / "key")}


@pytest.fixture
def start(agents, free_port, keyed):
    def start(name, seeds=(), **settings):
        gossip = {"bind": f"127.0.0.1:{free_port()}", "seeds": seeds, **keyed}
        return agents(name, gossip=gossip, **settings).start().ready()

    return start


def update(troupe):
    troupe.supervise()


def drain(troupe):
    worker = troupe.serving("infer")
    with troupe.agents[worker.node].client() as shoal:
        shoal.call("drain")
        shoal.wait_drained(worker.node, 120)
        assert troupe.noted("left", actor=worker.instance), "the node counts as drained while its actor still works"
        shoal.call("uncordon")


def cancel(troupe):
    worker = troupe.serving(troupe.chance.choice(["infer", "writer"]))
    troupe.until(lambda: troupe.desk.call("cancel", {"claim_id": worker.claim_id}))
    return worker


def restart(troupe, node=None):
    agent = troupe.agents[node or troupe.chance.choice(list(troupe.agents))]
    agent.stop(troupe.chance.choice([signal.SIGTERM, signal.SIGKILL]))
    agent.start().ready()
    troupe.until(lambda: all(len(each.living()) == len(troupe.agents) for each in troupe.agents.values()))


def harmless_restart(troupe):
    """An agent stores its workers in the background. A kill before that write would cost a needless start."""
    actor = troupe.serving("infer")
    stored = troupe.agents[actor.node].state / "runtimes.json"
    troupe.until(lambda: stored.exists() and actor.instance in stored.read_text())
    restart(troupe)


def restart_during_a_stop(troupe):
    restart(troupe, cancel(troupe).node)


@pytest.mark.parametrize(
    ("seed", "rounds"),
    [
        pytest.param(0, 1, marks=pytest.mark.long),
        *(pytest.param(seed, 3, marks=pytest.mark.big) for seed in range(FIRST, LAST + 1)),
    ],
)
def test_actors_that_stop_in_time_share_no_gpu_and_drop_no_message(start, troupe, rounds):
    desk = start("desk", resources={"writer": 1})
    nodes = [desk, *(start(name, [desk.address], labels=GPU) for name in "ab")]
    troupe.begin(nodes, infer={"gpus": 1}, writer={"resources": {"writer": 1}, "grace": 40})
    troupe.repeat(troupe.compete, "desk", "writer", {"resources": {"writer": 1}})
    for node in "ab":
        troupe.repeat(troupe.compete, node, f"GPU of {node}", {"gpus": 1})

    faults = [update, drain, cancel, restart, restart_during_a_stop] * rounds
    for fault in troupe.chance.sample(faults, len(faults)):
        print(f"--- {fault.__name__}")
        troupe.serving("infer"), troupe.serving("writer")
        fault(troupe)
    last = [troupe.serving("infer"), troupe.serving("writer")]
    troupe.end()
    for worker in last:
        desk.call("cancel", {"claim_id": worker.claim_id})
    troupe.until(lambda: len(troupe.noted("left")) == len(troupe.noted("took")), "the end of all actors")

    stops = {row["actor"]: row for row in troupe.noted("left")}
    assert len(stops) >= 2 + 5 * rounds
    assert [row for row in stops.values() if not row["grace_left_s"]] == []
    overlaps = [
        (one, then) for one, then in itertools.pairwise(troupe.spans()) if one[0] == then[0] and then[1] < one[2]
    ]
    assert overlaps == []
    answered = {row["message"] for row in troupe.noted("answered") if row["at"] < stops[row["actor"]]["at"]}
    assert [row for row in troupe.noted("accepted") if row["message"] not in answered] == []
    assert troupe.noted("refused") == [], "each state belongs to a GPU or unit, so it never has two actors"


def replace_actor(troupe):
    worker = troupe.serving("infer")
    troupe.until(lambda: troupe.desk.call("cancel", {"claim_id": worker.claim_id}))
    troupe.until(lambda: troupe.noted("left", actor=worker.instance), "the end of the grace period")


def failed_load(troupe):
    before = len(troupe.noted("failed"))
    troupe.fates.append("failed")
    replace_actor(troupe)
    troupe.until(lambda: len(troupe.noted("failed")) > before, "the failure", 120)


def killed_load(troupe):
    troupe.fates.append("killed")
    replace_actor(troupe)
    [node] = troupe.until(lambda: [node for node, it in troupe.runtimes.items() if it.poll()], "the kill", 120)
    troupe.start_runtime(node)


def long_message(troupe):
    """Without a `health_time`, silence gets an actor a replacement after 32 s."""
    worker, started = troupe.serving("infer"), troupe.noted("took")
    troupe.send_long_message(worker, troupe.chance.uniform(38, 45))
    assert (troupe.serving("infer").instance, troupe.noted("took")) == (worker.instance, started)


@pytest.mark.parametrize(
    ("seed", "most_load_s", "more_faults"),
    [
        pytest.param(0, 2, [], marks=pytest.mark.long),
        *(
            pytest.param(seed, 20, [long_message, harmless_restart], marks=pytest.mark.big)
            for seed in range(FIRST, LAST + 1)
        ),
    ],
)
def test_service_recovers_from_failed_model_loads_without_needless_actor_restarts(
    start, troupe, most_load_s, more_faults
):
    desk = start("desk")
    troupe.most_load_s = most_load_s
    troupe.begin([desk, *(start(name, [desk.address], labels=GPU) for name in "ab")], infer={"gpus": 1})

    faults = [failed_load, killed_load, *more_faults]
    for fault in troupe.chance.sample(faults, len(faults)):
        print(f"--- {fault.__name__}")
        fault(troupe)
        ended = time.monotonic()
        last = troupe.serving("infer")
        assert time.monotonic() - ended < most_load_s + BACKOFF_SECONDS + 30
    time.sleep(most_load_s)  # a needless start would show by now
    assert troupe.serving("infer").instance == last.instance
    assert len(troupe.noted("took")) == 5, "the first actor, and two loads for each of the two that did not finish"


@contextlib.contextmanager
def partition(troupe, network, node):
    network.cut([node], [other for other in troupe.agents if other != node])
    yield
    network.heal()


@contextlib.contextmanager
def freeze(troupe, _network, node):
    processes = troupe.agents[node].process, troupe.runtimes[node]
    for process in processes:
        process.send_signal(signal.SIGSTOP)
    yield
    for process in processes:
        process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def power_cut(troupe, network, node):
    with partition(troupe, network, node):
        troupe.agents[node].kill()
        troupe.runtimes[node].kill()
        yield
    troupe.agents[node].start().ready()
    troupe.start_runtime(node)


@pytest.mark.big
@pytest.mark.root
@pytest.mark.parametrize("seed", range(FIRST, LAST + 1))
def test_the_store_of_the_manual_accepts_no_write_from_a_replaced_actor(network, spread_out, keyed, troupe):
    troupe.state = "counter"
    nodes = spread_out("desk", "one", "two", gossip=keyed, labels=GPU)
    troupe.begin(nodes, infer={"gpus": 0.25, "avoid": "desk"})

    faults = [partition, freeze, power_cut] * 2 + [update, drain, restart]
    for fault in troupe.chance.sample(faults, len(faults)):
        print(f"--- {fault.__name__}")
        node, epoch = troupe.serving("infer").node, len(troupe.noted("opened"))
        if fault in (update, drain, restart):
            fault(troupe)
            continue
        with fault(troupe, network, node):
            troupe.until(lambda epoch=epoch: troupe.noted("saved", epoch=epoch + 1), "a successor", 120)
        troupe.until(lambda: all(len(each.living()) == len(nodes) for each in nodes), "one cluster", 120)
    troupe.serving("infer")
    troupe.end()

    replaced_at = {row["epoch"] - 1: row["at"] for row in troupe.noted("opened")}
    saves = troupe.noted("saved")
    assert [row for row in saves if row["began"] > replaced_at.get(row["epoch"], row["began"])] == []
    assert len({row["count"] for row in saves}) == len(saves), "a write was overwritten"
    assert len({row["actor"] for row in troupe.noted("refused")}) >= 4, "each frozen or cut off actor tries to write"

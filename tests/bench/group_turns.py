"""The calls that `groups.py` makes inside a process of each release. Not a script to run by hand.

Takes the number of nodes. Reads a call as JSON from each line of input, and prints its result as JSON.
"""

import gc
import json
import random
import sys
import time

import attrs
from shoal.agent.node.claims.queue_messages import ForecastStart
from shoal.agent.reserving.backfill_reservation import BackfillReservation, PredictedNodeAvailability
from shoal.capabilities import DeviceGroup, NodeCapabilities, parse_requirement
from shoal.placement import (
    Demand,
    NodeRecord,
    NodeState,
    NodeVitals,
    Policy,
    Task,
    View,
    find_suitable_nodes,
    place,
)
from shoal.placement.claims.capacity import capacity_now
from shoal.placement.claims.gpu_limits import limit_integrated_and_minor_gpus
from shoal.placement.claims.shape import GroupShape
from shoal.placement.claims.strategies import Strategy
from shoal.placement.claims.waiting import choose_wait_candidates, limit_gpus_of_wait_candidates
from shoal.placement.wire.requests import options_from_map, task_from_map

NOW = 10_000.0
COPIES = 8
NODES_IN_RACK = 5
ONE_GPU = Task(demand=Demand(gpu_milli=1000))
WANTED = parse_requirement("cpu_count>=8")
CARDS = DeviceGroup(kind="gpu", vendor="nvidia", model="a100", vram_mb=81920, count=4)
MINOR = DeviceGroup(kind="gpu", vendor="nvidia", model="t400", vram_mb=4096)
APU = DeviceGroup(kind="gpu", vendor="amd", unified=True, memory_mb=32000)
HARDWARE = (
    ([], {}),
    ([CARDS], {}),
    ([CARDS, MINOR], {"gpu_vram_max_mb": 81920}),
    ([attrs.evolve(APU, vendor="nvidia")], {}),
    *(([APU], {"gpu_compute_units": units}) for units in (2, 12, 40)),
)


def record(number, devices, labels, **fields):
    have = NodeCapabilities({"cpu_count": 16, "ram_mb": 128000, **labels}, devices=devices)
    fields = {"vitals": NodeVitals(ram_available_mb=120000), "vitals_at": NOW, **fields}
    return NodeRecord(node_id=f"{number:032x}", name=f"n{number}", capabilities=have, **fields)


def racks(nodes, *, is_busy):
    """Returns nodes with four GPUs each. In a busy cluster, only one node in a rack has a free GPU."""
    chance = random.Random(1)
    records = []
    for number in range(nodes):
        rack, position = divmod(number, NODES_IN_RACK)
        taken = 3 + bool(position) if is_busy else chance.randrange(4)
        records.append(record(number, [CARDS], {"rack": rack, "ssd": not number % 7}, gpus_taken=tuple(range(taken))))
    return View.of(records)


class Group:
    """The steps that an agent takes for a group, without its calls to other nodes."""

    def __init__(self, view, rules, task=ONE_GPU, copies=COPIES, strategy="pack"):
        self.view = view
        self.task = task
        self.copies = copies
        self.options = options_from_map({"pick": "pack", **rules}, "")
        strategy = Strategy(strategy)
        self.shape = GroupShape.of(copies, strategy, self.options)

    def find(self):
        self.view.derived.clear()
        return find_suitable_nodes(self.view, WANTED, self.copies, now=NOW)

    def place(self):
        return place(self.view, self.task, policy=Policy.agent, now=NOW, options=self.options)

    def layout(self):
        decision = self.place()
        room = limit_integrated_and_minor_gpus(decision, capacity_now(decision, self.copies, {}), self.shape)
        parts = self.shape.lay_out(room, NOW)
        return [(part.node.name, part.copies, part.spares_minor) for part in parts]

    def recheck(self):
        """Chooses the nodes at which to wait, and among them those that hold their capacity back."""
        decision = self.place()
        nodes = choose_wait_candidates(decision, self.view, self.shape, ())
        nodes = limit_gpus_of_wait_candidates(decision, nodes, self.shape, {})
        outlooks = {}
        for part, _, _ in nodes:
            start = ForecastStart(NOW + int(part.node.node_id, 16) * 37 % 101, part.copies, is_certain=True)
            outlooks[part.node.node_id] = PredictedNodeAvailability(part, [start], reserves=0)
        reservation = BackfillReservation(self.shape)
        reservation.move_to_nodes_with_earliest_start(outlooks, NOW)
        return reservation.layout, [(part.node.name, part.copies, part.spares_minor, room) for part, room, _ in nodes]


def decisions(seed):
    """Returns the decisions for a random group without rules, on a random cluster of unequal nodes."""
    chance = random.Random(seed)
    kinds = chance.sample(HARDWARE, chance.randint(2, 5))
    view = View.of(
        record(
            number,
            *chance.choice(kinds),
            gpus_taken=tuple(range(chance.choice((0, 0, 0, 1, 3, 4)))),
            vitals_at=chance.choice((NOW, NOW, NOW, 0.0)),
            state=NodeState.SUSPECT if chance.random() < 0.1 else NodeState.ALIVE,
        )
        for number in range(chance.randint(2, 12) if seed % 20 else 150)
    )
    task = chance.choice((ONE_GPU, Task(demand=Demand(cpus_milli=5000)), task_from_map({"model": "qwen3:8b"})))
    group = Group(view, {"seed": seed}, task, chance.randint(1, 9), chance.choice(list(Strategy)))
    return group.layout(), group.recheck()


def cpu_seconds(call):
    """Returns the CPU time of one call, which is repeated if it is short."""
    gc.collect()
    began, calls = time.process_time(), 0
    while (spent := time.process_time() - began) < 0.01 or not calls:
        assert call()
        calls += 1
    return spent / calls


def main(nodes):
    views = {"free": racks(nodes, is_busy=False), "busy": racks(nodes, is_busy=True)}
    gc.freeze()
    for asked in map(json.loads, sys.stdin):
        if "seed" in asked:
            result = decisions(asked["seed"])
        else:
            result = cpu_seconds(getattr(Group(views[asked["cluster"]], asked["rules"]), asked["step"]))
        print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]))

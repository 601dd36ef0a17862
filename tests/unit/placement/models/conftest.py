"""Fixtures for tests of where a language model runs: a catalogue of typical machines, and a placement query."""

import pytest
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.placement import ClusterState, NodeRecord, NodeVitals, Options, Policy, View, place
from shoal.placement.wire.requests import task_from_map

NOW = 1000.0
GIB = 1024


def discrete_gpus(gib, count=1, vendor="nvidia"):
    """Returns a group of `count` discrete GPUs with `gib` GiB of memory each."""
    return DeviceGroup(kind="gpu", vendor=vendor, vram_mb=gib * GIB, count=count)


def integrated_gpu(gib, vendor="apple"):
    """Returns an integrated GPU that can use `gib` GiB of the machine's main memory."""
    return DeviceGroup(kind="gpu", vendor=vendor, unified=True, memory_mb=int(gib * GIB))


# Maps each type of machine to a tuple of its CPU cores, its memory in GiB, and any GPUs.
MACHINES = {
    "pi": (4, 8, integrated_gpu(8, "broadcom")),
    "nuc": (8, 32, integrated_gpu(16, "intel")),
    "air": (8, 8, integrated_gpu(5.3)),
    "mini": (10, 24, integrated_gpu(16)),
    "studio": (16, 128, integrated_gpu(96)),
    "halo": (32, 128, integrated_gpu(96, "amd")),
    "gaming": (12, 32, discrete_gpus(8)),
    "rtx": (16, 64, discrete_gpus(24)),
    "radeon": (16, 64, discrete_gpus(24, vendor="amd")),
    "twin": (24, 128, discrete_gpus(24, 2)),
    "odd": (16, 64, discrete_gpus(24), discrete_gpus(12)),
    "two_makes": (16, 32, discrete_gpus(24), discrete_gpus(24, vendor="amd")),
    "dgx": (128, 2048, discrete_gpus(80, 8)),
    "server": (64, 512),
}


def make_machine(name, kind=None, *, load=0, labels=None, **fields):
    """Returns an idle test node with the hardware of a typical machine, such as "pi" for a Raspberry Pi.

    `kind` is the machine's key in the table `MACHINES`, and defaults to `name`. All memory is free. `load` sets the
    load average.
    """
    cores, gib, *gpus = MACHINES[kind or name]
    known = {"cpu_count": cores, "ram_mb": gib * GIB, "tool_ollama": True, "tool_gcc": True, **(labels or {})}
    fields.setdefault("vitals", NodeVitals(ram_available_mb=gib * GIB, load1_centi=100 * load))
    fields.setdefault("vitals_at", NOW)
    return NodeRecord(node_id=name, name=name, capabilities=NodeCapabilities(known, gpus), **fields)


@pytest.fixture
def machine():
    return make_machine


@pytest.fixture
def ask():
    """Returns a function that chooses a node for a task in a made-up cluster, and returns the placement decision.

    For example, `ask("pi rtx", "ollama run llama3:8b")` chooses between a Raspberry Pi and a PC with an RTX GPU.

    - The first argument names entries of the table `MACHINES`, or is a list of node objects.
    - The second argument is a description in English, a `Task`, or a dict of a task's fields.
    - The optional keyword `here` is the id of the node that makes the request.
    """

    def ask(machines, task, state=ClusterState(), here="", policy=Policy.agent, **options):  # noqa: B008
        records = map(make_machine, machines.split()) if isinstance(machines, str) else machines
        if isinstance(task, (str, dict)):
            task = task_from_map({"description": task} if isinstance(task, str) else task)
        return place(View.of(records, here), task, state, policy, now=NOW, options=Options(**options))

    return ask

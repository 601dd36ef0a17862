"""The cluster as plain data, and the judge of an answer. This module must import nothing of shoal."""

import itertools
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

_PC = {
    "os": "linux",
    "arch": "amd64",
    "cpu_count": 8,
    "ram_mb": 16 << 10,
    "tool_ollama": True,
    "spot": True,
    "lab": True,
}
_GPUS = {"gpu_nvidia": True, "gpu_count": 16, "gpu_vram_mb": 24 << 10, "gpu_name": "NVIDIA L40"}
_SERVER = {"os": "linux", "arch": "arm64", "cpu_count": 256, "ram_mb": 512 << 10, "tool_ollama": True, "lab": True}
# All calls go to the agent of the first node.
LABELS = {
    "desk": {**_PC, "rack": "a", "bays": 1, "price": "0.9", "kernel": "6.12.3"},
    "pc": {**_PC, "rack": "a", "bays": 2, "price": 2, "kernel": "6.12.3"},
    "mini": {**_PC, "rack": "b", "bays": 2, "price": "0.45", "kernel": "6.1.5"},
    "box": {**_SERVER, **_GPUS, "rack": "c", "bays": 6, "audited": True, "tool_ffmpeg": True, "tool_vllm": True},
    # It is in a rack of its own, and as good as the best node, so it would attract any work that could get it.
    "nas": {**_SERVER, **_GPUS, "rack": "n", "bays": 8, "backup": True},
}
# Further tables of a node's settings.
SETTINGS = {"box": {"resources": {"seats": 20}}, "nas": {"node": {"only_for": "backup"}}}


def facts(name):
    """Returns a node's labels, counters and name. Any other key gives 0."""
    return defaultdict(int, LABELS[name] | SETTINGS.get(name, {}).get("resources", {}), name=name)


class Condition(NamedTuple):
    """One way to state one condition.

    `given`: the arguments, named as in `reserve`. `each`: tests the facts of one chosen node. `together`: tests those
    of all copies. `warning`: the condition may be passed over, with a warning that has this text. `only`: parts of the
    names of the entry points to which it applies, if not to all that take its arguments. `asks`: it asks for the
    node that has `only_for`.
    """

    way: str
    given: Mapping
    each: Callable = lambda _node: True
    together: Callable = lambda _nodes: True
    warning: str = ""
    only: Sequence[str] = ("",)
    asks: bool = False

    def strays(self, names):
        return "nas" in names and not self.asks

    def holds(self, names):
        if self.strays(names):
            return False
        nodes = [facts(name) for name in names]
        return all(map(self.each, nodes)) and self.together(nodes)

    @property
    def can_hold(self):
        return any(map(self.holds, itertools.combinations(LABELS, self.given.get("copies", 1))))


class Outcome(NamedTuple):
    """The nodes of an answer, one for each copy. `warnings` is None if the result has no place for them."""

    names: Sequence[str]
    warnings: Sequence[str] | None = ()


MISSED = "found no node, although one fits"


def fault(condition, outcome):
    """Returns what is wrong with the outcome, or None."""
    if not outcome.names:
        return MISSED if condition.can_hold else None
    if condition.holds(outcome.names):
        return None
    if condition.strays(outcome.names):
        return "chose a node that the work did not ask for"
    if condition.warning and (outcome.warnings is None or condition.warning in " ".join(outcome.warnings)):
        return None
    return f"chose {outcome.names} with the warnings {outcome.warnings}"

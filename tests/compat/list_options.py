"""Passes each list option omitted, empty and filled to each call, and prints the answers as JSON.

It runs under each release, and asks the agent `gpu-box` of `scene.py` at the socket in its argument.
"""

import json
import sys
from functools import partial

from public_values import Array
from shoal.agent import Client
from shoal.agent.errors import ShoalError
from shoal.placement import AntiAffinity, Options, Spread, Task, select_best_node

EAST = "zone=east"
# Without this, the load of the moment would choose between two nodes that fit.
LOCAL = {"prefer_local": 1000}


def _holding(name, items):
    """Returns the keyword for a list; none if the list is omitted."""
    return {} if items is None else {name: items}


# For each list option: its filled value, and a function that returns the keywords of a call with some value.
OPTIONS = {
    "avoid": (["gpu-box"], lambda it: {"options": _holding("avoid", it)}),
    "prefer": ([{"requirement": EAST, "weight": 1000}], lambda it: {"options": _holding("prefer", it)}),
    "same": (["zone"], lambda it: {"options": _holding("same", it)}),
    "fallbacks": ([EAST], lambda it: {"options": _holding("fallbacks", it), "require": "zone=north"}),
    "apart_from": (
        ["gpu-box"],
        lambda it: {"options": {"anti_affinity": {"label": "zone", **_holding("apart_from", it)}}},
    ),
    "placed": (["gpu-box"], lambda it: {"options": {"spread": {"label": "zone", **_holding("placed", it)}}}),
}
# The same for the library's values. The client turns them into the maps above, so the quick calls suffice.
LIBRARY_OPTIONS = {
    "Options.avoid": (["gpu-box"], lambda it: {"options": Options(**LOCAL, **_holding("avoid", it))}),
    "Options.same": (["zone"], lambda it: {"options": Options(**LOCAL, **_holding("same", it))}),
    "AntiAffinity.apart_from": (
        ["gpu-box"],
        lambda it: {"options": {"anti_affinity": AntiAffinity(label="zone", **_holding("apart_from", it))}},
    ),
    "Spread.placed": (["gpu-box"], lambda it: {"options": {"spread": Spread(label="zone", **_holding("placed", it))}}),
}
TASK_FIELDS = {"required_tools": ["cargo"], "preferred_backends": ["cuda"], "command": ["ollama", "run", "llama3:1b"]}


def _with_local(keywords):
    options = keywords["options"]
    if not isinstance(options, dict) or len(options.get("prefer", ())):  # `LOCAL` would outrank a preference
        return keywords
    return keywords | {"options": LOCAL | options}


def _find(shoal, **keywords):
    return sorted(node.name for node in shoal.find(**keywords))


def _place(shoal, task="", **keywords):
    return [node.name for node in shoal.place(task, **keywords).nodes]


def _reserve(shoal, **keywords):
    with shoal.reserve(cpus=1, **keywords) as claim:
        return claim.node


def _nodes_of_group(shoal, **keywords):
    with shoal.reserve_group(2, cpus=1, **keywords) as claims:
        return len({claim.node for claim in claims})


def _questions(shoal):
    """Yields the name of each question, its filled list, and a function that asks it with a list or with None."""
    for call in (_find, _place, _reserve, _nodes_of_group):
        options = OPTIONS | LIBRARY_OPTIONS if call in (_find, _place) else OPTIONS
        for name, (filled, keywords) in options.items():
            yield f"{call.__name__[1:]} {name}", filled, lambda it, c=call, k=keywords: c(shoal, **_with_local(k(it)))
    for name, filled in TASK_FIELDS.items():
        holding = partial(_holding, name)
        yield f"place {name}", filled, lambda it, h=holding: _place(shoal, h(it), options=LOCAL)
        yield f"place Task.{name}", filled, lambda it, h=holding: _place(shoal, Task(**h(it)), options=LOCAL)
        yield f"select_best_node {name}", filled, lambda it, h=holding: select_best_node(shoal.find(), Task(**h(it))).ok
    for call in (shoal.find, shoal.members):
        yield (
            f"{call.__name__} labels",
            ["zone"],
            lambda it, c=call: sorted(node.get("zone", "") for node in c(**_holding("labels", it))),
        )
    yield "members states", ["dead"], lambda it: len(shoal.members(**_holding("states", it)))


def _answer(ask, items):
    try:
        return ask(items)
    except (ShoalError, ValueError) as error:
        return type(error).__name__


def main(socket):
    with Client(socket) as shoal:
        answers = {}
        for name, filled, ask in _questions(shoal):
            forms = {"omitted": None, "empty": [], "filled": filled, "array": Array(filled)}
            answers[name] = {form: _answer(ask, items) for form, items in forms.items()}
    print(json.dumps(answers))


if __name__ == "__main__":
    main(sys.argv[1])

"""Asks the agent which nodes have room for one more worker."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ..client.client import Client
from ..errors import BadRequirement
from .decisions import FreeNodes

# Limit of the nodes in one explanation.
_MOST_NODES = 1000
_ASKED = ("cpus", "memory", "gpus", "gpu_memory", "resources", "options")
_SLOW_WAYS = ("offload", "cpu")


def all_of(*requirements: str) -> str:
    """Returns the requirement that holds where all of these hold."""
    given = [each for each in requirements if each.strip()]
    return given[0] if len(given) == 1 else ", ".join(f"({each})" for each in given)


def free_nodes(shoal: Client, request: Mapping[str, Any], limit: int, *, is_strict: bool = False) -> FreeNodes:
    """Returns the best nodes for a `request`, which has arguments of `reserve`.

    Raises:
        UsageError: the request is wrong. With `is_strict`, also if a label's name seems to be mistyped.
    """
    requirement = request.get("requirement", "")
    # Without its name, the peak memory of earlier runs excludes no node. The queue gives that up too.
    task = {name: value for name, value in request.get("task", {}).items() if name != "workload_class"}
    asked = {name: request[name] for name in _ASKED if name in request} | {"task": task | {"requirement": requirement}}
    explained = shoal.call("explain", asked | {"limit": min(limit, _MOST_NODES)})["explanation"]
    if is_strict and explained.get("mistyped"):
        raise BadRequirement(f"no node satisfies {requirement}", hint=next(iter(explained["hints"]), None))
    names = {row["node_id"]: row["name"] for row in explained["eligible"]}
    if not names:
        is_busy = explained["verdict"] == "busy"
        # The short lists may hold only nodes that were not asked for.
        why = _nearest(explained) or _nearest(shoal.call("explain", asked | {"limit": _MOST_NODES})["explanation"])
        head = "the nodes that fit are busy" if is_busy else "no node that takes work fits"
        return FreeNodes({}, f"{head} ({why})" if why else head, is_busy=is_busy)
    if not task:
        return FreeNodes(names)

    def is_fast(node_id: str) -> bool:
        need = shoal.call(
            "place", asked | {"task": task | {"requirement": all_of(requirement, f'node.id="{node_id}"')}}
        )
        return not need["need"] or need["need"]["way"] not in _SLOW_WAYS

    # A model also fits where it would crawl on the CPU. As a job does, a worker waits for a GPU instead.
    if fast := {node_id: name for node_id, name in names.items() if is_fast(node_id)}:
        return FreeNodes(fast)
    if any(node.gpus_taken for node in shoal.find(requirement, labels=False)):
        return FreeNodes({}, "no GPU has room for the model now", is_busy=True)
    return FreeNodes(names)


def _nearest(explained: Mapping[str, Any]) -> str:
    """Returns what the nearest node lacks. One that `--on`, `--avoid` or a pause excludes by its id is no cause."""
    misses = sorted(explained["near_misses"], key=lambda miss: miss["lasting"])
    nodes = [(miss["name"], [miss["text"].removeprefix("only problem: ")]) for miss in misses]
    nodes += [(row["name"], [reason["text"] for reason in row["reasons"]]) for row in explained["excluded"]]
    return next((f"{name}: {texts[0]}" for name, texts in nodes if not any("node.id" in text for text in texts)), "")

"""Words the reason with which `shoal drain --evict` cancels a claim. Keepers and job queues recognise its start."""

from __future__ import annotations

EVICTED_FROM_NODE = "was evicted from "


def format_eviction_reason(node: str, caller: str, drain_reason: str) -> str:
    """Returns a text such as "was evicted from beta by root@beta: kernel update"."""
    return f"{EVICTED_FROM_NODE}{node} by {caller}" + (f": {drain_reason}" if drain_reason else "")

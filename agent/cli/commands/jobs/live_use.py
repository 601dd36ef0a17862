"""Adds to the rows of running tasks what they have used so far. Only their nodes know that, so it asks them."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence

from ....errors import ShoalError
from ....jobs.claiming.agent_client import JobClient
from ....jobs.model.use import gpu_overuse_warning, mean_of_copies
from ...output import Answer, TableRow
from .parallel import call_for_each

# Seconds to wait for one node, and for all. The figures of a node that takes longer are shown as unknown.
_TIMEOUT_SECONDS, _TOTAL_TIMEOUT_SECONDS = 3.0, 12.0


def add_live_use(tasks: Sequence[Answer], agent_socket: str) -> None:
    """Fills in the peaks, means and warnings of the running ones among `tasks`, as far as their nodes answer."""
    running = [task for task in tasks if task["state"] == "running" and task.get("claims")]
    claim_ids_by_node: dict[str, list[str]] = {}
    for task in running:
        for claim in task["claims"]:
            claim_ids_by_node.setdefault(claim["node_id"], []).append(claim["claim_id"])

    rows: dict[str, TableRow] = {}

    def fetch_claims(node_id: str) -> None:
        prefix = os.path.commonprefix(claim_ids_by_node[node_id])  # noqa: RUF071 - these are ids, not paths
        with contextlib.suppress(ShoalError), JobClient(agent_socket, _TIMEOUT_SECONDS) as agent:
            answer = agent.call("claims", {"node": node_id, "use": True} | ({"claim_id": prefix} if prefix else {}))
            rows.update({row["claim_id"]: row for row in answer["claims"]})

    call_for_each(fetch_claims, [*claim_ids_by_node], _TOTAL_TIMEOUT_SECONDS)
    for task in running:
        task.update(_use_of_task(task, [rows.get(claim["claim_id"], {}) for claim in task["claims"]]))


def _use_of_task(task: TableRow, claims: Sequence[TableRow]) -> Answer:
    """Combines the figures of a task's copies in the same way as the job queue does after their end."""

    def highest(field: str) -> int:
        return max(row.get(field) or 0 for row in (task, *claims))

    warning = gpu_overuse_warning(task["gpu_memory_mb"] or 0, highest("peak_gpu_overuse_mb"))
    return {
        "peak_memory_mb": highest("peak_memory_mb") or None,
        "peak_gpu_memory_mb": highest("peak_gpu_memory_mb") or None,
        "cpus_used": mean_of_copies([claim.get("cpus_used") for claim in claims], digits=2),
        "gpu_use_percent": mean_of_copies([claim.get("gpu_use_percent") for claim in claims], digits=None),
        "warnings": [*task["warnings"], warning] if warning else task["warnings"],
    }

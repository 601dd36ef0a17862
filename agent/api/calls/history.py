"""Calls about earlier runs and failures on nodes: observe, fail, override, history.

All nodes use them for placements.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import attrs

from ....capabilities.values.checks import Check, flag, integer, one_of, text
from ....placement.experience.failures import FailureClass, FailureRecord, FailureScope
from ....placement.experience.observations import Observation, ObservationScope, recording_scope
from ....placement.index.view import View
from ....placement.request.task import Task
from ....placement.wire.replies import failure_map, observation_map
from ....placement.wire.requests import amount_mb
from .. import task_arguments as checks
from ..agent_handle import AgentHandle
from ..arguments import Argument, refuse
from ..node_maps import NODE, find_node, in_pages
from ..registry import Answer, Call, Command, Pages, Query, Request

# Limit of names in bytes. They are stored, sent to every node, and compared in each placement.
_NAME_BYTES = 128
_MEASURES = ("success", "wall_ms", "peak_ram_mb", "peak_vram_mb", "samples")
_NO_TASK = Task()


async def observe(request: Request) -> Answer:
    """Records the outcome, duration and peak memory of one run of a task on a node, for later placements.

    A successful run also deletes the node's recorded failures for the task's workload class.
    """
    arguments, agent = request.arguments, request.agent
    node = find_node(agent.view, arguments["node"])
    measures = {name: arguments[name] for name in _MEASURES if arguments[name] is not None}
    scope = recording_scope(node.node_id, arguments["task"])
    _short(scope)
    seen = Observation(scope=scope, observed_at=agent.unix(), uid=request.caller.uid, **measures)
    agent.histories.observe(seen)
    merged = agent.histories.state(agent.now(), agent.unix()).observations.get(seen.scope)
    return {"observation": _run(merged or seen, agent), **_warnings(agent)}


async def fail(request: Request) -> Answer:
    """Records that a task failed on a node, which counts against the node when similar tasks are placed.

    Tasks are similar if they have the same workload class. `tool`, `backend` and `surface` are stored, but placements
    do not compare them. The answer says when the record expires.
    """
    arguments, agent = request.arguments, request.agent
    node, unix = find_node(agent.view, arguments["node"]), agent.unix()
    broad = FailureScope(node=node.node_id, workload_class=arguments["task"].workload_class)
    narrow = attrs.evolve(broad, tool=arguments["tool"], backend=arguments["backend"], surface=arguments["surface"])
    _short(narrow)
    if narrow != broad:
        agent.histories.fail(narrow, arguments["failure"], unix, request.caller.uid)
    held = agent.histories.fail(broad, arguments["failure"], unix, request.caller.uid)
    return {"failure": None if held is None else _failure(held, agent), **_warnings(agent)}


async def override(request: Request) -> Answer:
    """Makes placements ignore the recorded failures of a node, for example after a repair.

    With a `task`, only the failures of its workload class are ignored. `lifted` lists the affected failures.
    """
    arguments, agent = request.arguments, request.agent
    node, unix = find_node(agent.view, arguments["node"]), agent.unix()
    asked: Task | None = arguments["task"]
    held = (record for record in agent.histories.failures if record.scope.node == node.node_id)
    lifted = [
        record
        for record in held
        if record.is_active(unix) and (asked is None or asked.workload_class == record.scope.workload_class)
    ]
    for record in lifted:
        agent.histories.lift(record.scope, request.caller.uid)
    return {"lifted": [_failure(record, agent) for record in lifted], **_warnings(agent)}


def history(request: Request) -> Pages:
    """Lists the records of `fail` and `observe` that have not expired, for all nodes or for one `node`.

    The failures come first. The runs follow, the latest first.
    """
    agent = request.agent
    view, unix, wanted = agent.view, agent.unix(), request.arguments["node"]
    node = None if wanted is None else find_node(view, wanted).node_id
    state = agent.histories.state(agent.now(), unix)
    failures = sorted(
        (record for record in state.failures if record.expires_at > unix and node in (None, record.scope.node)),
        key=lambda record: (record.scope.fields, record.failure_class),
    )
    runs = (seen for seen in state.observations.newest() if seen.is_fresh(unix))
    rows = _rows(failures, (seen for seen in runs if node in (None, seen.scope.node)), agent)
    return in_pages(rows, _warnings(agent), name="history")


def _rows(
    failures: Iterable[FailureRecord], runs: Iterable[Observation], agent: AgentHandle
) -> Iterator[dict[str, Any]]:
    for record in failures:
        yield {"what": "failure", **_failure(record, agent)}
    for seen in runs:
        yield {"what": "run", **_run(seen, agent)}


def _failure(record: FailureRecord, agent: AgentHandle) -> dict[str, Any]:
    unix = agent.unix()
    return {
        **failure_map(record),
        "expires_at": int(record.expires_at + agent.wall_step),
        "name": _name(agent.view, record.scope.node),
        "active": record.is_active(unix),
        "age_s": int(record.age(unix)),
        "for_s": max(0, int(record.expires_at - unix)),
        **_who(record, agent),
    }


def _run(seen: Observation, agent: AgentHandle) -> dict[str, Any]:
    return {
        **observation_map(seen),
        "observed_at": int(seen.observed_at + agent.wall_step),
        "name": _name(agent.view, seen.scope.node),
        "age_s": max(0, int(agent.unix() - seen.observed_at)),
        **_who(seen, agent),
    }


def _who(record: FailureRecord | Observation, agent: AgentHandle) -> dict[str, Any]:
    """Returns the node and the user that made a record."""
    node = record.recorded_by or agent.node_id
    return {"recorded_by": node, "recorded_by_name": _name(agent.view, node), "uid": record.uid}


def _warnings(agent: AgentHandle) -> Answer:
    """Returns a warning if this machine's wall clock is wrong, because history times are shown in wall-clock time."""
    return {"warnings": [agent.clock_warning] if agent.clock_warning else []}


def _name(view: View, node: str) -> str:
    record = view.get(node)
    return "" if record is None else record.name


def _short(scope: ObservationScope | FailureScope) -> None:
    for name, value in attrs.asdict(scope).items():
        if len(value.encode("utf-8", "replace")) > _NAME_BYTES:
            raise refuse(name, f"expected at most {_NAME_BYTES} bytes, because it is stored and sent to every node")
        if not value.isprintable():
            raise refuse(name, "expected text without control characters, because every node shows it")


_NODE = Argument("node", NODE)
_TEXT: Check = text(_NAME_BYTES, empty=True)

CALLS: tuple[Call, ...] = (
    Command(
        name="observe",
        run=observe,
        arguments=(
            _NODE,
            Argument("task", checks.task),
            Argument("success", flag, default=True),
            Argument("wall_ms", integer(0, 1 << 40), default=None),
            Argument("peak_ram_mb", amount_mb, default=None),
            Argument("peak_vram_mb", amount_mb, default=None),
            Argument("samples", integer(1, 1 << 20), default=None),
        ),
    ),
    Command(
        name="fail",
        run=fail,
        arguments=(
            _NODE,
            Argument("failure", one_of(*FailureClass)),
            Argument("task", checks.task, default=_NO_TASK),
            Argument("tool", _TEXT, default=""),
            Argument("backend", _TEXT, default=""),
            Argument("surface", _TEXT, default=""),
        ),
    ),
    Command(
        name="override",
        run=override,
        arguments=(_NODE, Argument("task", checks.task, default=None)),
    ),
    Query(name="history", answer=history, arguments=(Argument("node", NODE, default=None),)),
)

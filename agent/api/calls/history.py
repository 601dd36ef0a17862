"""Calls about earlier runs and failures on nodes: observe, observe_own, fail, override, history.

All nodes use these records for placements.

The registry loads these calls through `table`.
"""

from __future__ import annotations

from itertools import chain
from typing import Any

import attrs

from ....capabilities.values.checks import flag, integer, one_of, text, whole_number
from ....capabilities.values.errors import short_repr
from ....placement.experience.failures import FailureClass, FailureRecord, FailureScope
from ....placement.experience.observations import Observation, ObservationScope
from ....placement.experience.scopes import per_user_scope, recording_scope
from ....placement.index.view import View
from ....placement.request.normalising import strip_and_lowercase
from ....placement.request.task import Task, user_name_for_uid
from ....placement.wire.replies import failure_to_map, observation_to_map
from ....placement.wire.requests import check_memory_mb
from ...callers.caller import Level
from ..agent_handle import AgentHandle
from ..answer_forms import in_pages
from ..arguments import Argument, refuse
from ..node_maps import NODE, OPTIONAL_NODE, find_node
from ..registry import Answer, Pages, Request, command, query
from ..task_arguments import OPTIONAL_TASK, TASK

# Limit of names in bytes. They are stored, sent to every node, and compared in each placement.
_NAME_BYTES = 128
_MEASURES = ("success", "wall_ms", "peak_ram_mb", "peak_vram_mb", "samples")
_NAME = text(_NAME_BYTES, empty=True)
_RUN = (
    NODE,
    TASK,
    Argument("success", flag, default=True),
    Argument("wall_ms", whole_number(0, 1 << 40), default=None),
    Argument("peak_ram_mb", check_memory_mb, default=None),
    Argument("peak_vram_mb", check_memory_mb, default=None),
    Argument("samples", integer(1, 1 << 20), default=None),
)


@command(*_RUN)
async def observe(request: Request) -> Answer:
    """Records the outcome, duration and peak memory of one run of a task on a node, for later placements.

    A successful run also deletes the node's recorded failures for the task's workload class.
    """
    return _record_run(request, is_own=False)


@command(*_RUN, level=Level.WRITE)
async def observe_own(request: Request) -> Answer:
    """Records a run as `observe` does, but only for the later placements of the calling user. Deletes no failures."""
    return _record_run(request, is_own=True)


def _record_run(request: Request, *, is_own: bool) -> Answer:
    arguments, agent = request.arguments, request.agent
    node = find_node(agent.view, arguments["node"])
    measures = {name: arguments[name] for name in _MEASURES if arguments[name] is not None}
    scope = recording_scope(node.node_id, arguments["task"])
    _check_names(scope)
    if is_own:
        scope = per_user_scope(scope, user_name_for_uid(request.caller.uid))
    run = Observation(scope=scope, observed_at=agent.unix_time(), uid=request.caller.uid, **measures)
    agent.histories.observe(run, lifts_failures=not is_own)
    merged = agent.histories.state(agent.now(), agent.unix_time()).observations.get(run.scope)
    return {"observation": _run_map(merged or run, agent), **_warnings(agent)}


@command(
    NODE,
    Argument("failure", one_of(*FailureClass)),
    attrs.evolve(TASK, default=Task()),
    Argument("tool", _NAME, default=""),
    Argument("backend", _NAME, default=""),
    Argument("surface", _NAME, default=""),
)
async def fail(request: Request) -> Answer:
    """Records that a task failed on a node. Later placements of similar tasks take the failure into account.

    Tasks are similar if they have the same workload class; without a known class, the same words. `tool`, `backend`
    and `surface` are stored, but placements do not compare them. The answer says when the record expires.
    """
    arguments, agent = request.arguments, request.agent
    node, unix = find_node(agent.view, arguments["node"]), agent.unix_time()
    broad = FailureScope(node=node.node_id, workload_class=arguments["task"].recorded_class)
    narrow = attrs.evolve(broad, tool=arguments["tool"], backend=arguments["backend"], surface=arguments["surface"])
    _check_names(narrow)
    if narrow != broad:
        agent.histories.fail(narrow, arguments["failure"], unix, request.caller.uid)
    record = agent.histories.fail(broad, arguments["failure"], unix, request.caller.uid)
    return {"failure": None if record is None else _failure_map(record, agent), **_warnings(agent)}


@command(NODE, OPTIONAL_TASK)
async def override(request: Request) -> Answer:
    """Makes placements ignore the recorded failures of a node, for example after a repair.

    With a `task`, only the failures of its workload class are ignored. `lifted` lists the affected failures.
    """
    arguments, agent = request.arguments, request.agent
    node, unix = find_node(agent.view, arguments["node"]), agent.unix_time()
    task: Task | None = arguments["task"]
    failures = (record for record in agent.histories.failures if record.scope.node == node.node_id)
    lifted = [
        record
        for record in failures
        if record.is_active(unix)
        and (task is None or strip_and_lowercase(task.recorded_class) == record.scope.workload_class)
    ]
    for record in lifted:
        agent.histories.lift(record.scope, request.caller.uid)
    return {"lifted": [_failure_map(record, agent) for record in lifted], **_warnings(agent)}


@query(OPTIONAL_NODE)
def history(request: Request) -> Pages:
    """Lists the records of `fail` and `observe` that have not expired, for all nodes or for one `node`.

    The failures come first. The runs follow, the latest first.
    """
    agent = request.agent
    view, unix, wanted = agent.view, agent.unix_time(), request.arguments["node"]
    node = None if wanted is None else find_node(view, wanted).node_id
    state = agent.histories.state(agent.now(), unix)
    failures = sorted(
        (record for record in state.failures if record.expires_at > unix and node in (None, record.scope.node)),
        key=lambda record: (record.scope.fields, record.failure_class),
    )
    runs = (run for run in state.observations.newest() if run.is_fresh(unix) and node in (None, run.scope.node))
    rows = chain(
        ({"what": "failure", **_failure_map(record, agent)} for record in failures),
        ({"what": "run", **_run_map(run, agent)} for run in runs),
    )
    return in_pages(rows, _warnings(agent), name="history")


def _failure_map(record: FailureRecord, agent: AgentHandle) -> dict[str, Any]:
    unix = agent.unix_time()
    return {
        **failure_to_map(record),
        "expires_at": int(record.expires_at + agent.wall_clock_offset),
        "name": _node_name(agent.view, record.scope.node),
        "active": record.is_active(unix),
        "age_s": int(record.age(unix)),
        "for_s": max(0, int(record.expires_at - unix)),
        **_author(record, agent),
    }


def _run_map(run: Observation, agent: AgentHandle) -> dict[str, Any]:
    return {
        **observation_to_map(run),
        "observed_at": int(run.observed_at + agent.wall_clock_offset),
        "name": _node_name(agent.view, run.scope.node),
        "age_s": max(0, int(agent.unix_time() - run.observed_at)),
        **_author(run, agent),
    }


def _author(record: FailureRecord | Observation, agent: AgentHandle) -> dict[str, Any]:
    """Returns the node and the user that made a record."""
    node = record.recorded_by or agent.node_id
    return {"recorded_by": node, "recorded_by_name": _node_name(agent.view, node), "uid": record.uid}


def _warnings(agent: AgentHandle) -> Answer:
    """Returns a warning if this machine's wall clock is wrong, because history times are shown in wall-clock time."""
    return {"warnings": [agent.clock_skew_warning] if agent.clock_skew_warning else []}


def _node_name(view: View, node: str) -> str:
    record = view.get(node)
    return "" if record is None else record.name


def _check_names(scope: ObservationScope | FailureScope) -> None:
    for name, value in attrs.asdict(scope).items():
        if (size := len(value.encode("utf-8", "replace"))) > _NAME_BYTES:
            raise refuse(name, f"expected at most {_NAME_BYTES} bytes, got {size}", "use a shorter name")
        if not value.isprintable():
            raise refuse(name, f"expected text without control characters, got {short_repr(value)}")

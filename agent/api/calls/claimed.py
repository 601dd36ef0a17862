"""The call that places and claims at once: it asks the chosen nodes in turn until one grants the claim.

A view is about a second old, so the best node may be taken already. Its agent refuses at once, and the next node is
chosen without it. The choice is the better of two random candidates (Mitzenmacher 2001): if all callers took the best
node, all but one would be refused.
"""

from __future__ import annotations

import contextlib
from itertools import islice
from typing import Any

import attrs
import trio

from ....capabilities.requirement.requirement import PlacementRequirement
from ....capabilities.values.checks import flag, text
from ....capabilities.values.errors import RequirementError
from ....placement.explain.feasibility import Verdict
from ....placement.index.view import View
from ....placement.nodes.node_record import NodeRecord
from ....placement.request.options import MAX_NAMED, Options, Pick
from ....placement.request.policy import Policy
from ....placement.request.task import Task
from ....placement.rules.select import Decision
from ....placement.wire.replies import node_map
from ...errors import ShoalError
from .. import task_arguments as checks
from ..arguments import Argument, refuse
from ..caller import Level
from ..node_maps import LABELS, named
from ..registry import Answer, Call, Command, Request
from ..task_arguments import CallOptions
from .claims import CLAIM_ID, GPUS, NOTE_BYTES, TTL, WITHDRAW_SECONDS, check_ttl
from .placement import Placement

# Limit of nodes to ask. Each refusal takes a round trip, and shows that the view is out of date.
_TRIES = 8
# Limit in seconds for the whole call. Clients wait 10 s by default; without the answer, the caller would not know which
# node may have granted the claim.
CALL_SECONDS = 9.0
# Limit in seconds for the answer of one node, so that there is time for others after one or two silent ones. A grant
# takes one write to disk.
_NODE_SECONDS = 3.0
# MiB that a task without a memory request uses above its minimum.
_BESIDE_FLOOR_MB = 1024
# Fields of the answer that are None without a granted claim.
_OF_THE_CHOSEN = ("node", "claim", "fit_score", "is_local", "tool", "runner_up", "decided_by")


async def place_claim(request: Request) -> Answer:
    """Chooses a node for the task and claims it, within 9 s. `claim` is None if none granted it; `denied` says why."""
    check_ttl(request, None)
    task, when, gpus = (request.arguments[name] for name in ("task", "explain", "gpus"))
    count = gpus if isinstance(gpus, int) else len(set(gpus))
    until = trio.current_time() + CALL_SECONDS - WITHDRAW_SECONDS
    options = _options(request)
    denied: list[dict[str, Any]] = []
    full = _without_gpus(request.agent.view, count)

    async def decide(avoid: tuple[str, ...], when: str) -> tuple[Decision, Answer]:
        """Chooses by the current view, in a thread, because many nodes take some ms."""
        placement = Placement.of(request, attrs.evolve(options, avoid=(*options.avoid, *avoid)))
        return await trio.to_thread.run_sync(_decide, placement._replace(task=_with_gpus(task, count)), when)

    while True:
        decision, answer = await decide((*full, *(row["node_id"] for row in denied)), when)
        if not decision.ok and full:
            full = ()  # as the view has it; a GPU may have come free since
            continue
        left = until - trio.current_time()
        if not decision.ok or len(denied) >= _TRIES or left <= 0:
            break
        node = decision.chosen[0]
        outcome = await _ask(request, task, node.node_id, min(left, _NODE_SECONDS))
        if outcome.get("granted") is True:
            return {**answer, "node": node_map(node), "claim": outcome, "denied": denied}
        denied.append({**answer["nodes"][0], "reason": outcome["reason"]})
    if denied and when != checks.NEVER:
        answer["explanation"] = _as_refused((await decide((), checks.ALWAYS))[1]["explanation"], denied)
    return {**answer, **dict.fromkeys(_OF_THE_CHOSEN), "ok": False, "nodes": [], "denied": denied}


def _with_gpus(task: Task, count: int) -> Task:
    """Returns the task for nodes with this many GPUs. Otherwise all tries could go to nodes that have none."""
    if count:
        with contextlib.suppress(RequirementError):  # no room for another term: the nodes refuse by themselves
            wanted = task.requirement or PlacementRequirement()
            return attrs.evolve(task, requirement=wanted.min_int("gpu_count", count))
    return task


def _as_refused(explanation: Answer, denied: list[dict[str, Any]]) -> Answer:
    """Returns the explanation for nodes that fit by the view, but refused."""
    lines = [{"kind": "node:denied", "text": f"{row['name']}: {row['reason']}"} for row in denied]
    return {**explanation, "verdict": Verdict.BUSY.value, "chosen": [], "lines": lines}


def _without_gpus(view: View, count: int) -> tuple[str, ...]:
    """Returns the nodes with fewer free GPUs than that, because of other claims. They are asked last."""
    if not count:
        return ()
    full = (record.node_id for record in view.records if record.gpus_taken and _free_gpus(record) < count)
    return tuple(islice(full, MAX_NAMED // 2))


def _free_gpus(record: NodeRecord) -> int:
    groups = () if record.capabilities is None else record.capabilities.devices
    return sum(group.count for group in groups if group.kind == "gpu") - len(record.gpus_taken)


def _options(request: Request) -> Options:
    asked: CallOptions = request.arguments["options"]
    options = asked.options
    if options.count != 1:
        raise refuse("options.count", "a call claims only one node", "call it once for each")
    seed = options.seed if asked.seeded else request.agent.next_seed()
    pick = Pick.TWO_CHOICES if options.pick is Pick.BEST and not options.key else options.pick
    return named(request.agent.view, attrs.evolve(options, seed=seed, pick=pick))


def _decide(placement: Placement, when: str) -> tuple[Decision, Answer]:
    """Returns the decision and its answer. The answer is made first, so that nothing delays it after a grant."""
    decision = placement.decide()
    return decision, placement.explained(decision, when)


async def _ask(request: Request, task: Task, node_id: str, within: float) -> Answer:
    """Returns the answer of the node's agent. No answer within these seconds counts as a refusal."""
    agent, arguments = request.agent, request.arguments
    node = agent.view.get(node_id)
    wanted = {
        "claim_id": arguments["claim_id"],
        "memory_mb": task.memory_request_mb or (task.min_free_ram_mb + _BESIDE_FLOOR_MB),
        "gpus": arguments["gpus"],
        "ttl_s": arguments["ttl_s"],
        "hold": arguments["hold"],
        "note": arguments["note"],
        "requirement": "" if task.requirement is None else str(task.requirement),
        "generation": None if node is None else node.generation,
    }
    given = {name: value for name, value in wanted.items() if value is not None}
    claim = request.api.call("claim")
    assert isinstance(claim, Command)  # noqa: S101 - it is declared so
    asked = request.api.request(claim, {"node": node_id, **given}, request.caller)
    try:
        with trio.fail_after(within):
            return await claim.run(asked)
    except ShoalError as error:
        # Whatever one node says, or does not, must not keep the task from the next one.
        reason = error.message
    except trio.TooSlowError:
        reason = f"no answer within {within:.0f} s"
    return {"granted": False, "reason": reason}


CALLS: tuple[Call, ...] = (
    Command(
        name="place_claim",
        run=place_claim,
        level=Level.WRITE,
        arguments=(
            Argument("task", checks.task),
            CLAIM_ID,
            Argument("gpus", GPUS, default=0),
            Argument("ttl_s", TTL, default=60),
            Argument("hold", flag, default=False),
            Argument("note", text(NOTE_BYTES, empty=True), default=""),
            Argument("options", checks.options, default=CallOptions()),
            Argument("policy", checks.policy, default=Policy.agent),
            Argument("explain", checks.why, default=checks.NEVER),
            attrs.evolve(LABELS, default=False),
        ),
    ),
)

"""The call `extend`: moves the time limit of a claim, wherever it is.

The registry loads this call through `table`.
"""

from __future__ import annotations

import attrs

from ....capabilities.values.checks import flag
from ....capabilities.values.features import lacking
from ....capabilities.values.phrases import exact_time
from ...errors import NoMatch, Refused, ShoalError, TryAgain
from ...node.claims.claim import Claim
from ..arguments import Argument
from ..caller import Level
from ..claim_arguments import ANY_ID, FENCE_ARGUMENT, TIME, check_user, target
from ..claims.owners import for_each
from ..claims.survey import IdReading, find_claims, nodes_to_search
from ..node_maps import OPTIONAL_NODE
from ..registry import Answer, Reach, Request, command

# Seconds before its time is up from which a claim is not extended. Its job must hear of it before SIGTERM is due.
_TOO_LATE_SECONDS = 0.5


@command(
    OPTIONAL_NODE,
    ANY_ID,
    Argument("by_s", TIME.check),
    FENCE_ARGUMENT,
    Argument("check", flag, default=False),
    level=Level.WRITE,
    reach=Reach.CLUSTER,
)
async def extend(request: Request) -> Answer:
    """Adds `by_s` seconds to the time limit of a claim, or of all copies of a group. Only its user or an admin may.

    It is refused past a node's `max_time`, and if the claim was backfilled and would delay the waiter that it has
    passed. With `check`, nothing changes. The answer has the whole limit as `time_s`, of which `left_s` are left.
    Clients omit `fence`, which agents use.
    """
    if request.caller.node:
        return await _extend_here(request)
    agent, coordinator, wanted = request.agent, request.api.coordinator, request.arguments["claim_id"]
    await coordinator.settle()
    named = [] if request.arguments["node"] is None else [target(request)]
    nodes = {node.node_id: node for node in named or await nodes_to_search(coordinator.owners, request.caller)}
    found = await find_claims(coordinator.owners, list(nodes.values()), wanted, request.caller, IdReading.TYPED)
    if found.waiters:
        raise Refused(f"{wanted!r} still waits, so its time has not begun", hint="extend it once it runs")
    if not found.claims:
        text = f"{wanted!r} has already ended" if found.has_ended else f"there is no claim {wanted!r}"
        raise NoMatch(text, hint="shoal claims --all lists the ids")
    if found.silent and found.claims[0]["claim_id"].rpartition(".")[2].isdigit():
        raise TryAgain(f"{', '.join(found.silent)} did not answer, and may have more copies of {wanted!r}")

    async def on_each(*, check: bool) -> list[Answer]:
        async def ask(row: Answer) -> Answer:
            node = nodes[row["node_id"]]
            if why := lacking(node.version, "extend"):
                raise Refused(f"{node.name}: {why}")
            about = {"claim_id": row["claim_id"], "fence": row["fence"], "by_s": request.arguments["by_s"]}
            step = request.api.request(extend, about | {"check": check}, request.caller)
            return await (_extend_here(step) if node.node_id == agent.node_id else step.forward(node, "extend"))

        answers: list[Answer] = []
        for answer in await for_each(found.claims, ask):
            if isinstance(answer, ShoalError):
                raise answer
            answers.append(answer)
        return answers

    # The end of one copy ends the others, so more time for only some of them is of no use.
    if len(found.claims) > 1 and not request.arguments["check"]:
        await on_each(check=True)
    answers = await on_each(check=request.arguments["check"])
    first = min(answers, key=lambda answer: answer["left_s"])
    return first | {"claim_id": wanted, "claim_ids": [answer["claim_id"] for answer in answers]}


async def _extend_here(request: Request) -> Answer:
    claims, claim_id = request.agent.claims, request.arguments["claim_id"]
    held = claims.ledger.get(claim_id)
    if held is None or held.fence != request.arguments["fence"]:
        raise NoMatch(f"{claim_id!r} has already ended")
    check_user(request, held)
    longer = _extended(request, held)
    if not request.arguments["check"]:
        await claims.extend(longer)
        request.api.coordinator.signals.send(claim_id, request.agent.node_id)
    left = (longer.limit_at or 0.0) - longer.grace_s - claims.now()
    where = {"claim_id": claim_id, "claim_ids": [claim_id], "node_id": request.agent.node_id}
    return {**where, "time_s": longer.time_s, "left_s": round(left, 3)}


def _extended(request: Request, held: Claim) -> Claim:
    """Returns the claim with its new limit. Raises Refused with the reason."""
    claims, node, by_s = request.agent.claims, target(request), request.arguments["by_s"]
    what, now = f"job {held.job}" if held.job else f"the claim {held.claim_id!r}", claims.now()
    if held.limit_at is None:
        raise Refused(f"{what} has no time limit", hint="shoal renew extends the lease of a claim")
    if held.is_cancelled or now > held.limit_at - held.grace_s - _TOO_LATE_SECONDS:
        raise Refused(f"{what} is already ending")
    if held.time_s is None or not held.is_extendable:
        raise Refused(f"{what} keeps to its first limit: it is an actor's, or was started by an older release")
    time_s = held.time_s + by_s
    if 0 < node.max_time_s < time_s:
        rest = node.max_time_s - held.time_s
        raise Refused(
            f"{what} would run for {exact_time(time_s)}, but max_time on {node.name} is {exact_time(node.max_time_s)}",
            hint=f"at most {exact_time(rest)} can be added" if rest > 0 else None,
        )
    longer = attrs.evolve(held, time_s=time_s, limit_at=held.limit_at + by_s)
    if (ticket := claims.line.delayed_by(longer, now)) is not None:
        waiter = ticket.request
        raise Refused(
            f"{what} was backfilled: it started early because it ends before {waiter.user or waiter.uid}, who waits"
            f" for {waiter.demand} on {node.name}, can start; {exact_time(by_s)} more would delay that"
        )
    return longer

"""Finds out whether a request that was refused without waiting would evict other work if it waited."""

from __future__ import annotations

import attrs
import trio

from ...placement.claims.copies_on_node import CopiesOnNode
from ...placement.nodes.node_record import NodeRecord
from ..errors import ShoalError
from ..node.claims.fairness import dominant_resource_share, fair_share_user_key
from ..node.claims.queue_messages import EvictionRank, TicketStatus, WaitGroupSummary
from .node_client import NodeClient, run_concurrently
from .request import NodeRefusal, ReserveOutcome, ReserveRequest
from .search import ClaimSearch

# The number of nodes that are asked, and the seconds for which a refusal waits for them.
_MAX_NODES_ASKED = 4
_ANSWER_SECONDS = 1.0


def _may_have_victims(node: NodeRecord) -> bool:
    return node.usage is not None and (node.usage.has_yielding_claims or bool(node.usage.seniors))


async def with_advice_to_wait(
    node_client: NodeClient, request: ReserveRequest, refused: ReserveOutcome
) -> ReserveOutcome:
    """Returns the refusal, with a line for a node that would evict for the request."""
    agent, caller = node_client.agent, request.caller
    view = agent.view
    if request.copies > 1 or request.terms.get("preemptible"):
        return refused
    if not view.index.filter_cached(view.index.present, "may have victims", _may_have_victims):
        return refused
    parts = [
        part for part in await ClaimSearch(node_client, request).capacity_if_idle() if _may_have_victims(part.node)
    ]
    parts = sorted(parts, key=lambda part: not (part.node.usage and part.node.usage.has_yielding_claims))
    user = fair_share_user_key(agent.node_id, caller.uid, caller.name, by_name=agent.keys is not None)

    async def ask(part: CopiesOnNode) -> TicketStatus:
        # A ticket without a lease expires at once, so the node only says what it would do.
        share = dominant_resource_share(view, user, part.demand).share_held_on_other_nodes(part.node.node_id)
        summary = WaitGroupSummary(request.claim_id, waiters=0, tasks=0, share=share, lease=0.0)
        return await node_client.update_wait_queue_entry(attrs.evolve(request, ticket="advice"), part, summary)

    with trio.move_on_after(_ANSWER_SECONDS):
        for part, status in zip(parts, await run_concurrently(parts[:_MAX_NODES_ASKED], ask), strict=False):
            if not isinstance(status, ShoalError) and status.cost.rank > EvictionRank.BEGUN:
                return _with_line(refused, part.node, f"with `wait` (or --wait), the request {status.reason}")
    return refused


def _with_line(refused: ReserveOutcome, node: NodeRecord, line: str) -> ReserveOutcome:
    """Returns the refusal with `line` after the reason that the node has given, if it was asked."""
    reasons = [refusal.reason for refusal in refused.refusals if refusal.node.node_id == node.node_id]
    others = [refusal for refusal in refused.refusals if refusal.node.node_id != node.node_id]
    return refused._replace(refusals=(NodeRefusal(node, "; ".join([*reasons[-1:], line])), *others))

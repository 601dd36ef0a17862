"""`ViewRefresher`: asks nodes for their current claims when this agent's view of the cluster may be stale.

Nodes are asked in batches, called rounds. Answers are not cached for a fixed time, because a request must see capacity
that was released just before the request arrived. Instead, a node's answer is shared by all requests that arrived
before the node was asked. So when many callers poll a full cluster, the rate limit makes them wait for a shared round,
but does not give them older data.

Other modules use this class through `NodeClient`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import attrs
import trio

from ...placement.nodes.node_record import NodeRecord

# Maximum number of nodes that one agent asks per second, so that polling callers cannot take all its CPU time.
MAX_NODES_PER_SECOND = 200
# Maximum seconds that the rate limit may delay asking nodes for their claims. If the delay would be longer, the nodes
# are not asked.
_MAX_RATE_LIMIT_DELAY_SECONDS = 2.0
# Size of the cache of recent queries for the nodes' current claims, counted in batches of queries. Other requests reuse
# the cached answers. A cache miss is harmless, because the nodes are just asked again.
_MAX_ROUNDS = 64


class RefreshResult(NamedTuple):
    """The result of asking nodes for their current claims.

    `answered` and `silent` hold the ids of the nodes that did and did not answer. `was_stale` is True if any answer has
    changed this agent's view of the cluster.
    """

    answered: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    was_stale: bool = False


@attrs.define
class _NodeQueryBatch:
    """A batch of nodes (a "round") that are all asked for their current claims at the time `at`.

    `number` is the batch's sequence number. It is None until the batch has begun.
    """

    nodes: dict[str, NodeRecord]
    at: float
    number: int | None = None
    result: RefreshResult | None = None
    running: trio.Lock = attrs.field(factory=trio.Lock)


class ViewRefresher:
    """Asks nodes for their current claims, at a limited rate, and lets concurrent requests share the answers.

    `probe_nodes` is the function that makes the calls to one batch of nodes.
    """

    def __init__(self, probe_nodes: Callable[[Sequence[NodeRecord]], Awaitable[RefreshResult]]) -> None:
        self._probe_nodes = probe_nodes
        self._rounds: deque[_NodeQueryBatch] = deque(maxlen=_MAX_ROUNDS)
        self._next_round_at = 0.0
        """The earliest time at which the rate limit allows the next batch of nodes to be asked."""
        self.rounds_begun: int = 0
        """A counter of the batches of queries to nodes that have begun. It serves as a logical clock.

        A request reads the counter on arrival, and passes the value to `refresh` as `since_round`. The request then
        never gets an answer that is older than the request itself.
        """

    async def refresh(self, nodes: Sequence[NodeRecord], since_round: int) -> RefreshResult:
        """Asks the nodes for their current claims. Concurrent requests are coalesced, so that they share the answers.

        Nodes are asked in numbered batches (rounds). The answers of round `since_round` and later rounds are reused.
        The result covers whole rounds, so it may include nodes that are not in `nodes`.

        A node is skipped if the rate limit would delay the call to it for too long.
        """
        uncovered: dict[str, NodeRecord] = {node.node_id: node for node in nodes}
        rounds: list[_NodeQueryBatch] = []
        now = trio.current_time()

        # Join the existing rounds that cover some of the nodes. A round without a number has not begun yet.
        for existing in self._rounds:
            is_recent_enough = existing.number is None or existing.number >= since_round
            if is_recent_enough and not uncovered.keys().isdisjoint(existing.nodes):
                rounds.append(existing)
                uncovered = {node_id: node for node_id, node in uncovered.items() if node_id not in existing.nodes}

        # Schedule a new round for the remaining nodes, at the earliest time that the rate limit allows.
        if uncovered and self._next_round_at <= now + _MAX_RATE_LIMIT_DELAY_SECONDS:
            new_round = _NodeQueryBatch(uncovered, at=max(now, self._next_round_at))
            rounds.append(new_round)
            self._rounds.append(new_round)
            self._next_round_at = new_round.at + len(uncovered) / MAX_NODES_PER_SECOND

        results = [await self._query_node_batch_unless_cached(shared_round) for shared_round in rounds]
        return RefreshResult(
            answered=frozenset(node_id for result in results for node_id in result.answered),
            silent=frozenset(node_id for result in results for node_id in result.silent),
            was_stale=any(result.was_stale for result in results),
        )

    async def _query_node_batch_unless_cached(self, shared_round: _NodeQueryBatch) -> RefreshResult:
        """Returns the result of a round, a batch of calls to nodes that several requests may share.

        The first request that needs the result makes the calls. If that request is cancelled, the next request makes
        the calls.
        """
        async with shared_round.running:
            if shared_round.result is None:
                await trio.sleep_until(shared_round.at)
                shared_round.number, self.rounds_begun = self.rounds_begun, self.rounds_begun + 1
                shared_round.result = await self._probe_nodes(list(shared_round.nodes.values()))
            return shared_round.result

"""`Refresher`: asks nodes for their claims, for requests that cannot trust the view. Used through `Owners`.

An answer is not cached for some time, because a caller must see a release that came just before its request. Instead,
an answer serves every request that began before the node was asked. So when callers poll a full cluster, the rate limit
makes them wait and share a round of calls, and never makes their data older.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple

import attrs
import trio

from ....placement.nodes.node_record import NodeRecord

# Limit of nodes that one agent asks in a second, so that callers who poll cannot take all its CPU time.
NODES_A_SECOND = 200
# Limit in seconds of the wait for a new round. Behind a longer queue, a request goes on with the view that it has.
_QUEUE_SECONDS = 2.0
# Limit of remembered rounds. One that is forgotten is only not shared.
_MAX_ROUNDS = 64


class Refreshed(NamedTuple):
    """The ids of the nodes that `answered`, and of the `silent` ones. `was_stale`: an answer has changed the view."""

    answered: frozenset[str] = frozenset()
    silent: frozenset[str] = frozenset()
    was_stale: bool = False


@attrs.define
class _Round:
    """Nodes that are asked together at the time `at`. `number`: how many rounds began before it; None until then."""

    nodes: dict[str, NodeRecord]
    at: float
    number: int | None = None
    result: Refreshed | None = None
    running: trio.Lock = attrs.field(factory=trio.Lock)


class Refresher:
    """The rounds of one agent. `ask` makes the calls of one round."""

    def __init__(self, ask: Callable[[Sequence[NodeRecord]], Awaitable[Refreshed]]) -> None:
        self._ask = ask
        self._rounds: deque[_Round] = deque(maxlen=_MAX_ROUNDS)
        self._next_at = 0.0
        self.begun: int = 0
        """The number of rounds that have begun. A request notes it at its own beginning, as `since`."""

    async def refresh(self, nodes: Sequence[NodeRecord], since: int) -> Refreshed:
        """Waits until these nodes were asked after `since`, unless the queue is full. The result may name others."""
        left, rounds, now = {node.node_id: node for node in nodes}, list[_Round](), trio.current_time()
        for each in self._rounds:
            if (each.number is None or each.number >= since) and not left.keys().isdisjoint(each.nodes):
                rounds.append(each)
                left = {node_id: node for node_id, node in left.items() if node_id not in each.nodes}
        if left and self._next_at <= now + _QUEUE_SECONDS:
            rounds.append(_Round(left, at=max(now, self._next_at)))
            self._rounds.append(rounds[-1])
            self._next_at = rounds[-1].at + len(left) / NODES_A_SECOND
        results = [await self._result(each) for each in rounds]
        return Refreshed(
            frozenset(node_id for result in results for node_id in result.answered),
            frozenset(node_id for result in results for node_id in result.silent),
            any(result.was_stale for result in results),
        )

    async def _result(self, shared: _Round) -> Refreshed:
        """The first request makes the calls. If it is cancelled, the next one makes them again."""
        async with shared.running:
            if shared.result is None:
                await trio.sleep_until(shared.at)
                shared.number, self.begun = self.begun, self.begun + 1
                shared.result = await self._ask(list(shared.nodes.values()))
            return shared.result

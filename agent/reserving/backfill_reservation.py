"""`BackfillReservation`: chooses the nodes that hold back freed capacity for a group of waiting requests.

Reserving on every node would leave many GPUs idle, and reserving on none would let small jobs starve large ones. So the
wait group reserves on the nodes where it can start soonest, and that choice is reviewed as claims end. A reservation
that moved all the time would starve the wait group too. Two rules prevent that:

- The new nodes first reserve on trial. The old nodes are given up only when the new nodes have confirmed that the
  wait group would start earlier there.
- Most start times are guesses, and a node whose jobs have only just started always gets an early guess. So each move
  that rests on a guess doubles the minimum time until the next such move. Eventually the reservation stays in place
  for longer than the running jobs last.

This module does no I/O. `wait_group` uses it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...placement.groups.copies_on_node import CopiesOnNode
from ...placement.groups.shape import GroupShape
from ..node.claims.queue_messages import ForecastStart

# A waiting request moves its reservation to other nodes only if it could start at least this much earlier.
_MIN_GAIN_TO_MOVE_SECONDS = 1.0
# Start times that nodes forecast are often guesses. When a reservation first moves to other nodes because of a guess,
# it stays there for this many seconds before another guess can move it.
_FIRST_MOVE_COOLDOWN_SECONDS = 1.0
# If a node's forecast is only a guess, a waiting request moves its reservation to other nodes only if its wait would be
# this many times shorter there.
_GUESSED_WAIT_FACTOR = 2

Layout = Mapping[str, int]
"""How the claims of one request are distributed: the number of claims on each node, by node id."""


class NodeForecast(NamedTuple):
    """A node's forecast of when it can grant the claims that a waiting request asks for.

    `starts` holds the forecast times, on this agent's clock. `reserves` is the number of claims for which the node was
    holding capacity back when it answered. If the node would have to evict idle workers to make room, `unused_s` is how
    long those workers have been idle. `unused_s` is infinity if the node has free capacity.
    """

    part: CopiesOnNode
    starts: Sequence[ForecastStart]
    reserves: int
    unused_s: float = 0.0

    def first_start_with_room_for(self, copies: int) -> ForecastStart | None:
        """Returns the first forecast time at which the node has room for `copies` claims, or None if there is none."""
        return next((start for start in self.starts if start.copies >= copies), None)

    def capacity_at(self, time: float) -> CopiesOnNode:
        """Returns the node together with the number of claims that it expects to have room for at `time`."""
        return self.part._replace(copies=max((start.copies for start in self.starts if start.at <= time), default=0))


class BackfillReservation:
    """Tracks the nodes that hold back freed capacity for a set of identical waiting requests.

    `layout` gives the number of claims reserved on each node. `trial_layout` is a possible replacement for `layout`.
    The nodes in `trial_layout` also hold capacity back, until `review_reserved_nodes` decides whether the requests
    would start earlier on those nodes.
    """

    def __init__(self, shape: GroupShape) -> None:
        self._shape = shape
        self.layout: Layout = {}
        self.trial_layout: Layout = {}
        self._move_cooldown_s = 0.0
        """Seconds for which a reservation that has moved to other nodes may not move again on a guessed start time."""
        self._move_cooldown_until = 0.0

    def claims_reserved_on_node(self, node_id: str) -> int:
        """Returns for how many claims the node should hold capacity back, whether as a firm choice or on trial."""
        return max(self.layout.get(node_id, 0), self.trial_layout.get(node_id, 0))

    def record_grant(self) -> None:
        """Records that a request was granted, so that the reservation may move at once for the next waiting request."""
        self._move_cooldown_s = self._move_cooldown_until = 0.0

    def review_reserved_nodes(self, forecasts: Mapping[str, NodeForecast], now: float) -> None:
        """Takes one step towards holding capacity back on the nodes where the waiting requests can start soonest.

        Moving the reservation takes two calls. The first call has the new nodes hold capacity back on trial, and a
        later call accepts or rejects those nodes. `forecasts` holds each node's forecast by node id, in order of
        preference. A layout maps node ids to the number of claims reserved there.
        """
        current_start = _forecast_start_on_all_nodes(self.layout, forecasts)
        if current_start is None or not self._is_layout_valid(forecasts):
            # There is no usable reservation, so choose the best nodes without a trial.
            self.layout = self._choose_nodes_with_earliest_start(forecasts, now)
            self.trial_layout = {}
        elif not self.trial_layout:
            # Begin a trial if other nodes promise a much earlier start.
            best_layout = self._choose_nodes_with_earliest_start(forecasts, now)
            best_start = _forecast_start_on_all_nodes(best_layout, forecasts)
            self.trial_layout = best_layout if self._is_worth_moving_reservation(best_start, current_start, now) else {}
        elif self._have_trial_nodes_reserved(forecasts):
            # End the trial. Move the reservation if the trial nodes still promise a much earlier start.
            trial_start = _forecast_start_on_all_nodes(self.trial_layout, forecasts)
            if trial_start is not None and self._is_worth_moving_reservation(trial_start, current_start, now):
                self.layout = self.trial_layout
                self._start_move_cooldown(now, is_guess=not (trial_start.is_certain and current_start.is_certain))
            self.trial_layout = {}

    def _have_trial_nodes_reserved(self, forecasts: Mapping[str, NodeForecast]) -> bool:
        """Returns True if each node that was asked to hold capacity back on trial now does so, or has no forecast."""
        return all(
            node_id not in forecasts or forecasts[node_id].reserves >= copies
            for node_id, copies in self.trial_layout.items()
        )

    def _start_move_cooldown(self, now: float, *, is_guess: bool) -> None:
        """Keeps guessed start times from moving the reservation to other nodes for a while.

        If the latest move was itself based on a guess, that period doubles.
        """
        if is_guess:
            self._move_cooldown_s = 2 * self._move_cooldown_s or _FIRST_MOVE_COOLDOWN_SECONDS
        self._move_cooldown_until = now + self._move_cooldown_s

    def _is_layout_valid(self, forecasts: Mapping[str, NodeForecast]) -> bool:
        """Returns False if the reserved nodes no longer satisfy the request's rules for distributing its claims.

        The rules refer to node labels, such as the rack, and a label can change while the request waits.
        """
        return self._shape.fits_in(
            [forecasts[node].part._replace(copies=copies) for node, copies in self.layout.items()]
        )

    def _is_worth_moving_reservation(
        self, new_start: ForecastStart | None, current_start: ForecastStart, now: float
    ) -> bool:
        if new_start is None:
            return False
        if new_start.is_certain and current_start.is_certain:
            return max(now, new_start.at) + _MIN_GAIN_TO_MOVE_SECONDS < current_start.at
        # At least one of the start times is a guess, so require a larger gain, and limit how often the reservation
        # moves.
        new_wait_s = max(0.0, new_start.at - now)
        is_much_sooner = _GUESSED_WAIT_FACTOR * new_wait_s + _MIN_GAIN_TO_MOVE_SECONDS < current_start.at - now
        return now >= self._move_cooldown_until and is_much_sooner

    def _choose_nodes_with_earliest_start(self, forecasts: Mapping[str, NodeForecast], now: float) -> Layout:
        """Returns the nodes on which the request could start soonest, with the number of claims on each node.

        In a tie, the nodes that already hold capacity back for the request win. Next, among nodes that would have to
        evict workers, the node whose workers have been idle longest wins.
        """
        node_ids = sorted(forecasts, key=lambda node_id: (node_id not in self.layout, -forecasts[node_id].unused_s))
        ranked_forecasts = [forecasts[node_id] for node_id in node_ids]
        start_times = sorted({max(now, start.at) for forecast in ranked_forecasts for start in forecast.starts})

        def request_fits_at(time: float) -> bool:
            return self._shape.fits_in([forecast.capacity_at(time) for forecast in ranked_forecasts])

        # The forecast capacity only grows with time, so a binary search finds the first time at which the request fits.
        index = bisect_left(start_times, True, key=request_fits_at)
        if index == len(start_times):
            return {}
        capacity = [forecast.capacity_at(start_times[index]) for forecast in ranked_forecasts]
        return {part.node.node_id: part.copies for part in self._shape.lay_out(capacity, now)}


def _forecast_start_on_all_nodes(layout: Layout, forecasts: Mapping[str, NodeForecast]) -> ForecastStart | None:
    """Returns when every node in `layout` will have room for its claims, or None if a node forecasts no such time."""
    node_starts = [
        forecasts[node].first_start_with_room_for(copies) if node in forecasts else None
        for node, copies in layout.items()
    ]
    starts = [start for start in node_starts if start is not None]
    if not starts or len(starts) < len(layout):
        return None
    return max(starts)._replace(is_certain=all(start.is_certain for start in starts))

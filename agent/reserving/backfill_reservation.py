"""`BackfillReservation`: chooses the nodes that set freed resources aside for a group of waiting requests.

A large job would starve if small jobs took each GPU as soon as it became free. So some nodes set freed GPUs aside
(reserve them) for the large job. Reserving on every node would leave many GPUs idle, so only the nodes where the job
can start soonest reserve. Those nodes are chosen again as claims end.

A reservation that moved all the time would starve the job too. Two rules prevent that:

- For a trial period, both the old and the new nodes reserve. The old nodes are given up only when the new nodes have
  confirmed that the job would start earlier there.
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

# A waiting request has certain nodes set freed resources aside for it. The request switches to other nodes only if it
# could start at least this many seconds earlier there.
_MIN_GAIN_TO_MOVE_SECONDS = 1.0
# A waiting request may switch the nodes that reserve resources for it, based on a guessed start time. After the first
# such switch, further guesses are ignored for this many seconds.
_FIRST_MOVE_COOLDOWN_SECONDS = 1.0
# A waiting request may switch the nodes that reserve resources for it. If the start times are only guesses, the wait on
# the new nodes must be this many times shorter.
_GUESSED_WAIT_FACTOR = 2

Layout = Mapping[str, int]
"""How the claims of one request are distributed: the number of claims on each node, by node id."""


class PredictedNodeAvailability(NamedTuple):
    """A node's prediction of when it will have enough free resources for a waiting request.

    - `starts` holds the predicted times, on this agent's clock.
    - `reserves` is the number of claims for which the node was setting resources aside when it answered.
    - `unused_s` is the idle time of the workers that the node would have to evict to make room. It is infinity if the
      node has free capacity.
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
    """Chooses the nodes that set freed resources aside for waiting requests, so that small jobs cannot starve them.

    `layout` maps the id of each chosen node to the number of claims reserved there. `trial_layout` does the same for
    nodes that may replace the chosen nodes. Both sets of nodes reserve resources until one set has won.
    """

    def __init__(self, shape: GroupShape) -> None:
        self._shape = shape
        self.layout: Layout = {}
        self.trial_layout: Layout = {}
        self._move_cooldown_s = 0.0
        """After the reservation has moved to other nodes, guessed start times are ignored for this many seconds."""
        self._move_cooldown_until = 0.0

    def claims_reserved_on_node(self, node_id: str) -> int:
        """Returns the number of claims for which the node should set freed resources aside."""
        return max(self.layout.get(node_id, 0), self.trial_layout.get(node_id, 0))

    def record_grant(self) -> None:
        """Records that a request was granted. The next request may then reserve on other nodes without delay."""
        self._move_cooldown_s = self._move_cooldown_until = 0.0

    def move_to_nodes_with_earliest_start(self, forecasts: Mapping[str, PredictedNodeAvailability], now: float) -> None:
        """Moves the waiting requests' reservation to the nodes on which they can start soonest.

        A move takes two calls: one begins it, and a later one finishes it after the new nodes have answered.
        `forecasts` holds each node's predicted start times by node id, best node first. `self.layout` holds the
        reserved nodes, and `self.trial_layout` the nodes to which a move has begun.
        """
        current_start = _forecast_start_on_all_nodes(self.layout, forecasts)
        if current_start is None or not self._do_reserved_nodes_meet_placement_rules(forecasts):
            # No nodes are reserved yet, or the reserved nodes can no longer serve the request. Switch to the best nodes
            # at once.
            self.layout = self._choose_nodes_with_earliest_start(forecasts, now)
            self.trial_layout = {}
        elif not self.trial_layout:
            self._begin_move_if_other_nodes_start_sooner(forecasts, current_start, now)
        elif self._have_new_nodes_confirmed_reservation(forecasts):
            self._keep_old_or_new_reserved_nodes(forecasts, current_start, now)

    def _begin_move_if_other_nodes_start_sooner(
        self, forecasts: Mapping[str, PredictedNodeAvailability], current_start: ForecastStart, now: float
    ) -> None:
        """If other nodes promise a much earlier start than the reserved nodes, has them reserve resources too."""
        best_layout = self._choose_nodes_with_earliest_start(forecasts, now)
        best_start = _forecast_start_on_all_nodes(best_layout, forecasts)
        self.trial_layout = best_layout if self._is_worth_moving_reservation(best_start, current_start, now) else {}

    def _keep_old_or_new_reserved_nodes(
        self, forecasts: Mapping[str, PredictedNodeAvailability], current_start: ForecastStart, now: float
    ) -> None:
        """Moves the reservation to the new nodes if they still promise a much earlier start, or else drops them."""
        trial_start = _forecast_start_on_all_nodes(self.trial_layout, forecasts)
        if trial_start is not None and self._is_worth_moving_reservation(trial_start, current_start, now):
            self.layout = self.trial_layout
            self._start_move_cooldown(now, is_guess=not (trial_start.is_certain and current_start.is_certain))
        self.trial_layout = {}

    def _have_new_nodes_confirmed_reservation(self, forecasts: Mapping[str, PredictedNodeAvailability]) -> bool:
        """Returns True if all the nodes to which the reservation may move have confirmed that they reserve resources.

        A node that is missing from `forecasts` is not waited for.
        """
        return all(
            node_id not in forecasts or forecasts[node_id].reserves >= copies
            for node_id, copies in self.trial_layout.items()
        )

    def _start_move_cooldown(self, now: float, *, is_guess: bool) -> None:
        """Starts a period during which a mere guess of a start time cannot move the reservation to other nodes.

        `is_guess` means that the move just made was based on a guess. The period then doubles.
        """
        if is_guess:
            self._move_cooldown_s = 2 * self._move_cooldown_s or _FIRST_MOVE_COOLDOWN_SECONDS
        self._move_cooldown_until = now + self._move_cooldown_s

    def _do_reserved_nodes_meet_placement_rules(self, forecasts: Mapping[str, PredictedNodeAvailability]) -> bool:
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

    def _choose_nodes_with_earliest_start(
        self, forecasts: Mapping[str, PredictedNodeAvailability], now: float
    ) -> Layout:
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


def _forecast_start_on_all_nodes(
    layout: Layout, forecasts: Mapping[str, PredictedNodeAvailability]
) -> ForecastStart | None:
    """Returns when every node in `layout` will have room for its claims, or None if a node forecasts no such time."""
    node_starts = [
        forecasts[node].first_start_with_room_for(copies) if node in forecasts else None
        for node, copies in layout.items()
    ]
    starts = [start for start in node_starts if start is not None]
    if not starts or len(starts) < len(layout):
        return None
    return max(starts)._replace(is_certain=all(start.is_certain for start in starts))

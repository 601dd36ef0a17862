"""`BackfillReservation`: chooses the nodes on which a waiting job has its backfill reservation, as in Slurm.

A large job would starve if small jobs took each GPU as soon as it became free. So some nodes reserve freed GPUs for the
large job. Reserving on every node would leave many GPUs idle, so only the nodes where the job can start soonest
reserve. Those nodes are chosen again as running jobs end.

A reservation that moved all the time would starve the job too. Two rules prevent that:

- For a trial period, both the old and the new nodes reserve. The old nodes are given up only when the new nodes have
  confirmed that the job would start earlier there.
- Most start times are guesses, and a node whose jobs have only just started always gets an early guess. So each move
  that rests on a guess doubles the minimum time until the next such move. Eventually the reservation stays in place
  for longer than the running jobs last.

Among the nodes that would evict jobs for the waiting job, the reservation goes to those where that costs least.

This module does no I/O. `wait_group` uses it.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from ...placement.claims.copies_on_node import CopiesOnNode
from ...placement.claims.shape import GroupShape
from ..node.claims.queue_messages import EvictionCost, EvictionRank, ForecastStart

# Hysteresis for moving a waiting job's backfill reservation to other nodes. The job must be able to start at least this
# many seconds earlier there.
_MIN_GAIN_TO_MOVE_SECONDS = 1.0
# Initial cooldown in seconds after a backfill reservation has moved to other nodes because of a guessed start time.
# During the cooldown, another guess cannot move the reservation again.
_FIRST_MOVE_COOLDOWN_SECONDS = 1.0
# Safety factor for guessed start times. A guess moves a backfill reservation to other nodes only if the job's wait
# would be this many times shorter there.
_GUESSED_WAIT_FACTOR = 2
# A reservation moves to victims of the same rank only if they lose at most this fraction of the GPU time. The margin
# covers the different ages of the nodes' answers.
_CHEAPER_VICTIMS_FRACTION = 0.8

Layout = Mapping[str, int]
"""How the claims of one request are distributed: the number of claims on each node, by node id."""


class PredictedNodeAvailability(NamedTuple):
    """A node's prediction of when it will have enough free resources for a waiting request.

    - `starts` holds the predicted times, on this agent's clock.
    - `reserves` is the size, in claims, of the request's backfill reservation on the node when the node answered.
    - `unused_s` says how long the workers that the node would have to evict have been idle. It is infinity if the
      node has free capacity.
    - `cost` is that of evicting jobs and claims for the request.
    """

    part: CopiesOnNode
    starts: Sequence[ForecastStart]
    reserves: int
    unused_s: float = 0.0
    cost: EvictionCost = EvictionCost()

    def first_start_with_room_for(self, copies: int) -> ForecastStart | None:
        """Returns the first forecast time at which the node has room for `copies` claims, or None if there is none."""
        return next((start for start in self.starts if start.copies >= copies), None)

    def capacity_at(self, time: float) -> CopiesOnNode:
        """Returns the node together with the number of claims that it expects to have room for at `time`."""
        return self.part._replace(copies=max((start.copies for start in self.starts if start.at <= time), default=0))


class BackfillReservation:
    """Chooses the nodes that reserve resources for a waiting job, so that backfilled small jobs cannot starve it.

    `layout` maps the id of each chosen node to the number of claims reserved there.

    The reservation can move to better nodes, make-before-break. During a move, `trial_layout` holds the new nodes, and
    both the old and the new nodes reserve.
    """

    def __init__(self, shape: GroupShape) -> None:
        self._shape = shape
        self.layout: Layout = {}
        self.trial_layout: Layout = {}
        self._move_cooldown_s = 0.0
        """The cooldown in seconds after a move of the backfill reservation, in which no guess can cause a new move."""
        self._move_cooldown_until = 0.0

    def claims_reserved_on_node(self, node_id: str) -> int:
        """Returns the size of the backfill reservation that the node should hold, as a number of claims."""
        return max(self.layout.get(node_id, 0), self.trial_layout.get(node_id, 0))

    def record_grant(self) -> None:
        """Resets the cooldown on moving the backfill reservation, because the waiting request has been granted."""
        self._move_cooldown_s = self._move_cooldown_until = 0.0

    def move_to_nodes_with_earliest_start(self, forecasts: Mapping[str, PredictedNodeAvailability], now: float) -> None:
        """Moves a waiting job's backfill reservation to the nodes on which the job can start soonest.

        The move is make-before-break, and takes two calls. The first call makes the new nodes (`self.trial_layout`)
        reserve as well as the old nodes (`self.layout`). After the new nodes have confirmed, a later call keeps only
        the better set.

        `forecasts` holds each node's predicted start times by node id, best node first.
        """
        current_start = _forecast_start_on_all_nodes(self.layout, forecasts)
        if current_start is None or not self._do_reserved_nodes_meet_placement_rules(forecasts):
            # No nodes are reserved yet, or the reserved nodes can no longer serve the request. Switch to the best nodes
            # at once.
            self.layout = self._choose_nodes_with_earliest_start(forecasts, now)
            self.trial_layout = {}
        elif not self.trial_layout:
            self._begin_moving_reservation_if_better(forecasts, current_start, now)
        elif self._have_new_nodes_confirmed_reservation(forecasts):
            self._commit_or_abort_reservation_move(forecasts, current_start, now)

    def _begin_moving_reservation_if_better(
        self, forecasts: Mapping[str, PredictedNodeAvailability], current_start: ForecastStart, now: float
    ) -> None:
        """Begins to move the backfill reservation, if the job could start much earlier or cheaper on other nodes.

        Until the move is finished, both the old and the new nodes reserve resources.
        """
        best_layout = self._choose_nodes_with_earliest_start(forecasts, now)
        best_start = _forecast_start_on_all_nodes(best_layout, forecasts)
        is_sooner = self._is_worth_moving_reservation(best_start, current_start, now)
        self.trial_layout = (
            best_layout if is_sooner or self._is_better_by_evictions(best_layout, forecasts, now) else {}
        )

    def _commit_or_abort_reservation_move(
        self, forecasts: Mapping[str, PredictedNodeAvailability], current_start: ForecastStart, now: float
    ) -> None:
        """Commits a move of the backfill reservation if the new nodes are still much better, or else aborts it."""
        trial_start = _forecast_start_on_all_nodes(self.trial_layout, forecasts)
        if self._is_better_by_evictions(self.trial_layout, forecasts, now):
            self.layout = self.trial_layout
        elif trial_start is not None and self._is_worth_moving_reservation(trial_start, current_start, now):
            self.layout = self.trial_layout
            self._start_move_cooldown(now, is_guess=not (trial_start.is_certain and current_start.is_certain))
        self.trial_layout = {}

    def _is_better_by_evictions(
        self, new_layout: Layout, forecasts: Mapping[str, PredictedNodeAvailability], now: float
    ) -> bool:
        """Returns True if evicting jobs starts the request now on `new_layout`, and that beats the present nodes.

        That is no guess, so the cooldown does not apply.
        """
        if not _starts_at_once(new_layout, forecasts, now):
            return False
        new_cost, cost = _eviction_cost(new_layout, forecasts), _eviction_cost(self.layout, forecasts)
        if not _starts_at_once(self.layout, forecasts, now):
            return new_cost.rank != EvictionRank.NONE
        if cost.rank <= EvictionRank.BEGUN:
            return False
        return new_cost < cost._replace(lost_gpu_s=_CHEAPER_VICTIMS_FRACTION * cost.lost_gpu_s)

    def _have_new_nodes_confirmed_reservation(self, forecasts: Mapping[str, PredictedNodeAvailability]) -> bool:
        """Returns True if each node to which the backfill reservation is moving has acknowledged its part of it.

        Nodes that are missing from `forecasts` are ignored.
        """
        return all(
            node_id not in forecasts or forecasts[node_id].reserves >= copies
            for node_id, copies in self.trial_layout.items()
        )

    def _start_move_cooldown(self, now: float, *, is_guess: bool) -> None:
        """Starts a cooldown after the backfill reservation has moved to other nodes, to keep it from flapping.

        During the cooldown, only start times that are certain can cause another move. Each move that was based on a
        guessed start time (`is_guess`) doubles the cooldown.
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
        """Returns the nodes on which a waiting request could start soonest, with the number of claims on each node.

        There are three tie-breakers. First, prefer the nodes whose evictions of jobs cost least. Second, prefer those
        that already hold the request's backfill reservation. Third, if workers have to be evicted, prefer the node
        whose workers have been idle longest.
        """

        def preference(node_id: str) -> tuple[EvictionCost, bool, float]:
            return forecasts[node_id].cost, node_id not in self.layout, -forecasts[node_id].unused_s

        node_ids = sorted(forecasts, key=preference)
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


def _starts_at_once(layout: Layout, forecasts: Mapping[str, PredictedNodeAvailability], now: float) -> bool:
    start = _forecast_start_on_all_nodes(layout, forecasts)
    return start is not None and start.at <= now


def _eviction_cost(layout: Layout, forecasts: Mapping[str, PredictedNodeAvailability]) -> EvictionCost:
    return EvictionCost.total([forecasts[node_id].cost for node_id in layout])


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

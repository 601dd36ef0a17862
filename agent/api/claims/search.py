"""Looks for a grant once: asks nodes in turn for one copy, and lays a group out, all or nothing."""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from itertools import islice
from typing import TypeVar

import attrs
import trio

from ....capabilities.values.phrases import exact_time
from ....placement.claiming import (
    TRIES,
    Part,
    after_refusals,
    could_serve,
    lay_out,
    most_copies,
    room_at_best,
    room_if_idle,
    room_now,
    whom_to_ask,
    with_fewest_minor,
)
from ....placement.index.gpu_owners import with_named_gpus
from ....placement.index.preselect import against_terms
from ....placement.index.view import View
from ....placement.nodes.node_record import NodeRecord
from ....placement.placing import place
from ....placement.request.options import Options
from ....placement.rules.hashing import mix, node_hash
from ....placement.rules.select import Decision
from ...errors import ShoalError, TryAgain
from ..answer_forms import Answer
from .owners import MAX_BATCH, Owners, Suspected, for_each, is_alive
from .request import Outcome, Refusal, ReserveRequest
from .slow_drivers import DriverWait

# Limit of nodes for a placement in the event loop. Larger placements would delay gossip, and run in a thread.
_AT_ONCE = 200
# Limits of the nodes that are asked what they have before a request is refused: at a time, and in all.
REFRESHED = 64
MAX_REFRESHED = 256
# Refusals after which the view counts as stale. Fewer are usual when callers race for the same node.
_STALE_AFTER = 3
# Longest pause in seconds of a group that gave its parts back. Chance keeps two groups from colliding again.
_BACKOFF_SECONDS = 0.05
# A time limit that every `max_time` allows.
_SHORTEST_LIMIT_SECONDS = 1.0

_Result = TypeVar("_Result")


class Search:
    """One request, and the refusals that it has met."""

    def __init__(self, owners: Owners, request: ReserveRequest, drivers: DriverWait | None = None) -> None:
        # Room is kept for the successor of a worker only for a few seconds, so it does not wait.
        self._drivers = None if "worker" in request.terms else drivers
        self.owners: Owners = owners
        self._agent = owners.agent
        self.request: ReserveRequest = request
        self.refusals: dict[str, Refusal] = {}
        self._silent: dict[str, NodeRecord] = {}
        self._skipped: list[Part] = []
        """The parts whose answer was not awaited, because gossip suspected their node."""
        self._since = owners.refresher.begun if request.since is None else request.since
        self._current: frozenset[str] = frozenset()
        """The ids of the nodes that have answered a refresh."""
        self._unread: list[NodeRecord] | None = None
        """The nodes that a refresh has not reached yet; None before it begins."""
        self._is_unsure = False
        """True if the refresh leaves out nodes about which the view may be wrong."""

    async def decide(
        self,
        then: Callable[[Decision, View], _Result],
        options: Options | None = None,
        known: Decision | None = None,
        among: Collection[str] = (),
    ) -> _Result:
        """Places the task on the current view, and returns what `then` makes of the decision, or of a `known` one.

        `among`: the ids of the only nodes to consider.
        """
        agent, request = self._agent, self.request
        cluster, now = agent.view, agent.now()
        view = self._judged(View.of(filter(None, map(cluster.get, among)), cluster.here) if among else cluster)
        in_flight = {node_id: dict(amounts) for node_id, amounts in self.owners.in_flight.items()}  # for the thread
        state = agent.histories.state(now, agent.unix())
        options = options or request.options

        def work() -> _Result:
            decision = known or place(
                view,
                request.task,
                state,
                request.policy,
                now=now,
                options=options,
                cluster=cluster,
                in_flight=in_flight,
            )
            return then(decision, view)

        return await trio.to_thread.run_sync(work) if len(view) > _AT_ONCE else work()

    def _judged(self, cluster: View) -> View:
        """A named node is judged alone: the others cost no time, and get no blame."""
        request = self.request
        view = cluster if request.named_node is None else cluster.only(request.named_node[1])
        return with_named_gpus(view, request.task, names_gpus=bool(request.named_gpus))

    async def time_limit_hint(self) -> str:
        """Names a node that has room now, and that only its `max_time` excludes. Returns "" if there is none."""
        options, index = self.request.options, self._judged(self._agent.view).index
        if not against_terms(index, index.present, options.time_s, ()):
            return ""
        room = await self._room(attrs.evolve(options, time_s=_SHORTEST_LIMIT_SECONDS), {})
        limited = [part.node for part in room if 0 < part.node.max_time_s < (options.time_s or 0)]
        if not limited or most_copies(room, self.request.strategy) < self.request.copies:
            return ""
        node = max(limited, key=lambda each: each.max_time_s)
        return f"{node.name} has room, but only for a --time of at most {exact_time(node.max_time_s)}"

    async def run(self) -> Outcome:
        """Tries to get the claims. Nodes that only look full are asked too."""
        return await (self._one() if self.request.copies == 1 else self._group(self.request.options))

    def refused(self, *, gave_up: bool = False) -> Outcome:
        silent = tuple(sorted(node.name for node in self._silent.values()))
        return Outcome(refusals=tuple(self.refusals.values()), silent=silent, gave_up=gave_up or self._is_unsure)

    async def _refresh(self) -> bool:
        """Refreshes the next nodes that could serve, each once for a request. Returns False if it is over.

        If the first answers only confirm the view, it is trusted about the other nodes, which are then not asked.
        """
        if is_first := self._unread is None:
            # Requests that can share a round also choose the same nodes for it.
            options = attrs.evolve(self.request.options, seed=mix(node_hash(self._agent.node_id), self._since))
            self._unread = await self.decide(_to_refresh, options)
        nodes, self._unread = self._unread[:REFRESHED], self._unread[REFRESHED:]
        if not nodes:
            return False
        found = await self.owners.refresh([node for node in nodes if node.node_id not in self._silent], self._since)
        self._current |= found.answered
        self._silent |= {node.node_id: node for node in nodes if node.node_id in found.silent}
        asked = self._current.union(self._silent)
        self._is_unsure |= any(not (node.is_basic or node.node_id in asked) for node in nodes)
        if is_first:
            most = MAX_REFRESHED - REFRESHED if found.was_stale else 0
            self._is_unsure |= found.was_stale and len(self._unread) > most
            del self._unread[most:]
        return True

    async def _whom(self, asked: Collection[str]) -> tuple[Decision, list[Part]]:
        """Returns a decision and the nodes to ask. After a refresh, a node that has told of its room comes first."""

        def whom(decision: Decision, view: View) -> tuple[Decision, list[Part]]:
            return decision, list(islice(whom_to_ask(decision, view), REFRESHED))

        options = after_refusals(self.request.options, asked)
        decision, parts = await self.decide(whom, options)
        sure = self._current and self._current.intersection(node.node_id for node in decision.ranking.candidates)
        if len(asked) >= _STALE_AFTER:  # it may be losing races against this agent's other requests
            sure = sure.difference(self.owners.in_flight) or sure
        if sure and parts and parts[0].node.node_id not in sure:
            confirmed = await self.decide(whom, options, among=sure)
            return confirmed if confirmed[0].ok else (decision, parts)
        if not decision.ok:  # no refresh reaches release 0.1, so only a claim can tell
            parts.sort(key=lambda part: (part.node.node_id in self._silent, not part.node.is_basic))
        return decision, parts

    def _doubts_view(self, refusals: int, choices: int) -> bool:
        """Returns True if a node that looks free should be refreshed first. Each dead one would cost seconds."""
        return refusals >= _STALE_AFTER or (bool(self._silent) and choices > 1) or self._unread is not None

    def _chooses_graphics(self, part: Part) -> bool:
        return part.gets_graphics and not self.request.named_node

    async def _one(self) -> Outcome:
        asked, spared, gave_up = list[str](), list[Part](), False
        while True:
            decision, parts = await self._whom(asked)
            if not parts:
                break
            part, are_too_many = parts[0], len(parts) > TRIES - len(asked)
            is_confirmed = decision.ok and part.node.node_id in self._current.difference(self.owners.in_flight)
            # Before a minor card or graphics are taken, the view may lack the release of a better GPU.
            has_doubt = are_too_many or part.may_get_minor or self._chooses_graphics(part)
            has_doubt |= decision.ok and self._doubts_view(len(asked), len(decision.ranking.candidates))
            if has_doubt and not is_confirmed and await self._refresh():
                continue
            if are_too_many and not decision.ok and asked and not part.node.is_basic:
                break  # the view is fresh, and one refusal says it in a node's own words
            if gave_up := len(asked) == TRIES:
                break
            if await self._awaited_drivers([part]):
                continue
            if claims := await self.acquire([part], skips_suspect=self._has_alternative(decision, part)):
                return Outcome(claims, (part,), tuple(self.refusals.values()), decision)
            asked.append(part.node.node_id)
            if part.spares_minor and part not in self._skipped:
                spared.append(part)
        # No better card was to be had, and a suspect may only have paused.
        for part in [each._replace(spares_minor=False) for each in (*spared, *self._skipped)]:
            if claims := await self.acquire([part]):
                return Outcome(claims, (part,), tuple(self.refusals.values()))
        return self.refused(gave_up=gave_up)

    def _has_alternative(self, decision: Decision, part: Part) -> bool:
        """Returns True if another alive node fits. Work with a key has none: it keeps its node through a pause."""
        others = (node.record for node in decision.ranking.candidates if node.node_id != part.node.node_id)
        return not self.request.options.key and any(map(is_alive, others))

    async def _awaited_drivers(self, parts: Sequence[Part]) -> bool:
        return self._drivers is not None and await self._drivers.measure(self.owners, parts, self.request.caller)

    async def _group(self, options: Options) -> Outcome:
        request, limits, tries = self.request, dict[str, int](), 0
        while tries < TRIES:
            room = await self._room(options, limits)
            confirmed = self._lay_out(part for part in room if part.node.node_id in self._current)
            parts = confirmed or self._lay_out(part for part in room if part.node.node_id not in self._silent)
            if not parts and self._unread is None:
                idle = await self.room_if_idle()
                if (most := most_copies(idle, request.strategy)) < request.copies:
                    return await self._too_few(most) if most else Outcome()
                await self._awaited_drivers(idle[:REFRESHED])
            has_doubt = not parts or self._doubts_view(tries, len(room)) or any(map(self._chooses_graphics, parts))
            if has_doubt and not confirmed and await self._refresh():
                continue
            if not (parts := parts or self._lay_out(room)):  # a silent node may only be slow
                return self._no_room_for_group(most_copies(room, request.strategy))
            await self._awaited_drivers(parts)
            self.refusals.clear()
            if claims := await self.acquire(parts):
                return Outcome(claims, tuple(parts))
            limits |= await self._limits_after_refusal(parts, options)
            tries += 1
        return self.refused(gave_up=True)

    def _lay_out(self, room: Iterable[Part]) -> list[Part]:
        return lay_out(list(room), self.request.copies, self.request.strategy, self._agent.now())

    def _no_room_for_group(self, most: int) -> Outcome:
        outcome, whole = self.refused(), f"{self.request.copies} copies ({self.request.strategy})"
        last = "".join(f"; {node.name}: {why}" for node, why in outcome.refusals)
        found = "the search gave up after it found" if outcome.gave_up else "there is"
        return outcome._replace(reason=f"{found} room for {most} of {whole} now{outcome.silence}{last}")

    async def check_group(self) -> Outcome:
        """Returns why a group does not fit by the view; an empty outcome if it does, or if no node fits at all."""
        copies, strategy = self.request.copies, self.request.strategy
        if 0 < (most := most_copies(await self.room_if_idle(), strategy)) < copies:
            return await self._too_few(most)
        if 0 < (most := most_copies(await self._room(self.request.options, {}), strategy)) < copies:
            return Outcome(reason=f"there is room for {most} of {copies} copies ({strategy}) now")
        return Outcome()

    async def _too_few(self, most: int) -> Outcome:
        """Returns the outcome for a group of which the nodes that take work now can hold only `most` copies."""
        copies, strategy = self.request.copies, self.request.strategy
        at_best = most_copies(await self.decide(lambda decision, _: room_at_best(decision, copies)), strategy)
        room = f"have room for at most {most} of {copies} copies ({strategy}), even when idle"
        if at_best < copies:
            return Outcome(reason=f"the nodes {room}", is_infeasible=True)
        return Outcome(reason=f"the nodes that are open for work {room}")

    async def _room(self, options: Options, limits: Mapping[str, int]) -> list[Part]:
        copies, strategy = self.request.copies, self.request.strategy
        return await self.decide(
            lambda decision, _: with_fewest_minor(decision, room_now(decision, copies, limits), copies, strategy),
            options,
        )

    async def room_if_idle(self) -> list[Part]:
        return await self.decide(lambda decision, view: room_if_idle(decision, view, self.request.copies))

    async def _limits_after_refusal(self, parts: Sequence[Part], options: Options) -> dict[str, int]:
        """Pauses, and returns a lower limit for a node that refused although the view still shows room on it."""
        asked = {part.node.node_id: part.copies for part in parts if part.node.node_id in self.refusals}
        room = await self._room(options, {})
        shown = {part.node.node_id: part.copies for part in room}
        if parts[0].node.node_id not in asked:
            await trio.sleep(random.SystemRandom().uniform(0, _BACKOFF_SECONDS))
        return {node_id: copies // 2 for node_id, copies in asked.items() if shown.get(node_id, 0) >= copies}

    async def acquire(
        self, parts: Sequence[Part], *, is_repeat: bool = False, skips_suspect: bool = False
    ) -> tuple[Answer, ...]:
        """Claims all parts, or none. With several calls, the claims are tentative until all are granted."""
        request, ids = self.request, iter(self.request.claim_ids)
        batches = [(part, list(islice(ids, size))) for part in parts for size in _sizes(part)]
        is_tentative, claims, is_complete = len(batches) > 1 and not is_repeat, list[Answer](), False
        try:
            for part, its_ids in batches:
                # This stands if the time of the whole request runs out.
                self.refusals[part.node.node_id] = Refusal(part.node, "no answer in time")
                self._silent[part.node.node_id] = part.node
                try:
                    granted = await self.owners.claim(
                        request, part, its_ids, hold=is_tentative, skips_suspect=skips_suspect
                    )
                    del self._silent[part.node.node_id]
                except TryAgain as error:
                    granted = error.message
                    if isinstance(error, Suspected):
                        self._skipped.append(part)
                if isinstance(granted, str):
                    self.refusals[part.node.node_id] = Refusal(part.node, granted)
                    return ()
                claims += granted
                del self.refusals[part.node.node_id]
            confirmed = await self._confirmed(claims, parts) if is_tentative else claims
            is_complete = bool(confirmed)
            return tuple(confirmed)
        finally:
            if claims and not is_complete and not is_repeat:
                await self.owners.give_back(claims, request.caller)

    async def _confirmed(self, claims: Sequence[Answer], parts: Sequence[Part]) -> list[Answer]:
        async def confirm(claim: Answer) -> Answer:
            return await self.owners.ask(
                claim["node_id"], "renew", {"claim_id": claim["claim_id"]}, self.request.caller
            )

        sent, confirmed = trio.current_time(), list[Answer]()
        for claim, answer in zip(claims, await for_each(claims, confirm), strict=True):
            if isinstance(answer, ShoalError):
                node = next(part.node for part in parts if part.node.node_id == claim["node_id"])
                self.refusals[node.node_id] = Refusal(node, answer.message)
                return []
            # The lease has run while the other nodes answered.
            left = max(0.0, answer["expires_s"] - (trio.current_time() - sent))
            confirmed.append(claim | answer | {"expires_s": round(left, 3)})
        return confirmed


def _to_refresh(decision: Decision, view: View) -> list[NodeRecord]:
    """Returns one node more than the limit, if there are so many."""
    return list(islice(could_serve(decision, view, REFRESHED // 2), MAX_REFRESHED + 1))


def _sizes(part: Part) -> list[int]:
    """Splits the copies for one node into the numbers that one call can ask for."""
    most = 1 if part.node.is_basic else MAX_BATCH
    return [min(most, part.copies - first) for first in range(0, part.copies, most)]

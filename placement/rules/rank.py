"""Ranks nodes for a task by a list of named keys; the first key that differs decides.

`RankPolicy.exact` uses the documented order; `banded` compares the fit score first. A key maps a node to a value, and
smaller is better. Together the keys are a total order, so the input order does not matter.

An observation with an unknown peak comes after one with a known peak. Skipping this comparison would not be
transitive, so the order would depend on the input.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple, Protocol

import attrs

from ...capabilities.values.levels import PRESSURES
from ..experience.observations import Observation
from ..nodes.facts import NodeFacts
from ..nodes.judged import meets
from ..nodes.node_record import tier_of
from .backends import backend_rank, resident, warmth
from .chance import mixed, node_word, rendezvous, word
from .headroom import headroom, reserved_by_all
from .score import Scorer
from .situation import Situation

KeyFunction = Callable[[NodeFacts], int | float | str]

_PRESSURE = {level: rank for rank, level in enumerate(PRESSURES)}
_UNKNOWN_PRESSURE = len(PRESSURES)
_UNKNOWN_PEAK = 1 << 62
# Limit of nodes to fetch from `Leaders`, group by group. For more, it is faster to score all candidates once.
_FEW = 100
# Number of tie-breaking keys at the end of every order: the seeded hash or the name, then the node id.
_TIE_BREAKERS = 2


@attrs.frozen
class RankKey:
    """One key of the order; smaller is better."""

    name: str
    of: KeyFunction


class _Winner(NamedTuple):
    """The best node. The rank key at `position` separated it from `tied`; `rivals` came second on that key."""

    node: NodeFacts
    rivals: Sequence[NodeFacts]
    position: int
    tied: Sequence[NodeFacts]


class Leaders(Protocol):
    """An index that finds the best candidates on the first few rank keys without comparing all candidates."""

    def leading(self, ranking: Ranking, without: Sequence[NodeFacts]) -> tuple[Sequence[NodeFacts], int]:
        """Returns the candidates that tie for best on the first N rank keys, and N. Skips the nodes in `without`."""
        ...

    def narrowed(self, tied: Sequence[NodeFacts], decided: int) -> None:
        """Offers a result for caching: the nodes from the last `leading` call still tied after `decided` rank keys.

        These keys do not depend on the seed.
        """
        ...

    def reserved_mb(self) -> int:
        """Returns the MiB that are reserved on the candidates."""
        ...


class Ranking:
    """Orders a set of candidates for one placement call, by comparing their rank keys."""

    __slots__ = ("_leaders", "_reserved", "_winner", "candidates", "keys", "scorer", "situation")

    def __init__(self, candidates: Sequence[NodeFacts], situation: Situation, leaders: Leaders | None = None) -> None:
        self.candidates: Sequence[NodeFacts] = candidates
        self.situation: Situation = situation
        self._leaders = leaders
        self.scorer: Scorer = Scorer(situation, situation.policy.score)
        self._reserved: int | None = None
        self._winner: _Winner | None = None
        self.keys: tuple[RankKey, ...] = self._keys()

    @property
    def reserved_total_mb(self) -> int:
        """MiB reserved on all candidates, summed when a key needs it."""
        if self._reserved is None:
            self._reserved = reserved_by_all(self.candidates) if self._leaders is None else self._leaders.reserved_mb()
        return self._reserved

    def headroom(self, node: NodeFacts) -> int:
        return headroom(node, self.situation.task, self.reserved_total_mb)

    def sorted(self, among: Sequence[NodeFacts] | None = None) -> list[NodeFacts]:
        """Returns the candidates, or some of them, best first."""
        return list(self._ordered(self.candidates if among is None else among, 0))

    def first(self, count: int) -> list[NodeFacts]:
        """Returns the best `count` candidates in order. With `Leaders`, a small count needs no full scoring."""
        if self._leaders is None or count > _FEW:
            return list(islice(self._ordered(self.candidates, 0), count))
        found: list[NodeFacts] = []
        while len(found) < min(count, len(self.candidates)):
            found += islice(self._ordered(*self._leaders.leading(self, found)), count - len(found))
        return found

    def _ordered(self, tied: Sequence[NodeFacts], position: int) -> Iterator[NodeFacts]:
        """Yields the nodes of `tied`, best first, sorting lazily. They must tie on the first `position` keys."""
        if len(tied) <= 1 or position == len(self.keys):
            yield from tied
            return
        groups: dict[Any, list[NodeFacts]] = {}
        for node, value in zip(tied, map(self.keys[position].of, tied), strict=True):
            groups.setdefault(value, []).append(node)
        for value in sorted(groups):
            yield from self._ordered(groups[value], position + 1)

    def best(self, among: Sequence[NodeFacts]) -> NodeFacts:
        """Returns the best node of `among`, a non-empty subset of the candidates, without sorting.

        Each rank key is computed only for the nodes that tie for best on all earlier keys.
        """
        if among is not self.candidates:
            return self._best(among, 0).node
        self._winner = self._best(among, 0) if self._leaders is None else self._best_leading(self._leaders, ())
        return self._winner.node

    def best_but(self, chosen: Sequence[NodeFacts]) -> NodeFacts | None:
        """Returns the best candidate that is not in `chosen`, or None."""
        if len(self.candidates) <= len(chosen):
            return None
        taken = set(map(id, chosen))
        winner = self._winner
        if winner is not None and taken == {id(winner.node)} and winner.rivals:
            return self._best(winner.rivals, winner.position + 1).node
        if self._leaders is not None:
            return self._best_leading(self._leaders, chosen).node
        return self._best([node for node in self.candidates if id(node) not in taken], 0).node

    def _best_leading(self, leaders: Leaders, without: Sequence[NodeFacts]) -> _Winner:
        winner = self._best(*leaders.leading(self, without))
        if winner.position <= len(self.keys) - _TIE_BREAKERS:
            leaders.narrowed(winner.tied, winner.position)
        return winner

    def _best(self, tied: Sequence[NodeFacts], decided: int) -> _Winner:
        """Returns the best of nodes that are equal in the first `decided` keys."""
        if len(tied) == 1:
            return _Winner(tied[0], (), decided, tied)
        for position in range(decided, len(self.keys)):
            key = self.keys[position].of
            values: list[Any] = [key(node) for node in tied]
            least = min(values)
            if values.count(least) == 1:
                at = values.index(least)
                return _Winner(tied[at], _with_value(tied, values, min(values[:at] + values[at + 1 :])), position, tied)
            tied = _with_value(tied, values, least)
        return _Winner(tied[0], (), len(self.keys), tied)

    def local_over(self, chosen: NodeFacts) -> NodeFacts:
        """Returns the local node if it is eligible and within `prefer_local` points of `chosen`; else `chosen`."""
        margin = self.situation.options.prefer_local
        if margin is None or chosen.is_local:
            return chosen
        local = next((node for node in self.candidates if node.is_local), None)
        if local is None or self._tier(local) > self._tier(chosen):
            return chosen
        return local if self.scorer.score(local) >= self.scorer.score(chosen) - margin else chosen

    def sorted_with_local(self) -> list[NodeFacts]:
        """Returns the candidates best first, with the local node moved to the front if `local_over` prefers it."""
        ordered = self.sorted()
        if not ordered:
            return ordered
        first = self.local_over(ordered[0])
        return [first, *(node for node in ordered if node is not first)]

    def deciding_key(self, better: NodeFacts, worse: NodeFacts) -> str:
        """Returns the name of the first key in which the two nodes differ, or ""."""
        winner = self._winner
        if winner is not None and better is winner.node and any(worse is node for node in winner.rivals):
            return self.keys[winner.position].name
        return next((key.name for key in self.keys if key.of(better) != key.of(worse)), "")

    def ran_better(self, node: NodeFacts, other: NodeFacts) -> bool:
        """Returns True if earlier runs alone would rank the node before the other."""
        keys = self._observations() if self.situation.observed else ()
        return [key.of(node) for key in keys] < [key.of(other) for key in keys]

    def _keys(self) -> tuple[RankKey, ...]:
        if self.situation.options.key:
            number = word(self.situation.options.key)
            home = RankKey("key", lambda node: -rendezvous(number, node.key, node.weight))
            return home, RankKey("node_id", lambda node: node.node_id)
        policy = self.situation.policy.rank
        keys = [RankKey("tier", self._tier)]
        if self.situation.options.prefer:
            keys.append(RankKey("prefer", self._prefer))
        if policy.by_score:
            keys.append(RankKey("fit_score", lambda node: -self.scorer.score(node)))
        keys += self._documented(policy.band_mb)
        if policy.by_score:
            seed = self.situation.options.seed
            keys.append(RankKey("hash", lambda node: mixed(seed, node_word(node.key))))
        else:
            keys.append(RankKey("name", lambda node: node.name))
        return (*keys, RankKey("node_id", lambda node: node.node_id))

    def _documented(self, band: int) -> list[RankKey]:
        """Returns the rank keys that all policies share, from memory to reservations. `band`: MiB per memory step."""
        task, now = self.situation.task, self.situation.now
        runtime = task.wanted_runtime
        keys = [RankKey("allocatable_ram", lambda node: -(node.allocatable_mb // band))]
        if self.situation.observed:
            keys += self._observations()
        if runtime:
            keys.append(RankKey("resident_models", lambda node: -resident(node, runtime)))
        if task.preferred_backends:
            keys.append(RankKey("backend", lambda node: -backend_rank(node, task)))
        keys.append(RankKey("gpu", self._gpu))
        keys.append(RankKey("headroom", lambda node: -(self.headroom(node) // band)))
        if task.prefers_turboquant:
            keys.append(RankKey("turboquant", _turboquant))
        if task.wants_unified_memory:
            keys.append(RankKey("unified_memory", _unified))
        keys.append(RankKey("pressure", _pressure))
        if runtime and self.situation.policy.rank.warmth:
            keys.append(RankKey("warmth", lambda node: -warmth(node, runtime, now)))
        keys.append(RankKey("reservation_ratio", _reservation_ratio))
        keys.append(RankKey("reservation_share", self._reservation_share))
        return keys

    def _tier(self, node: NodeFacts) -> int:
        return tier_of(node.state, node.vitals_at, self.situation.now)

    def _prefer(self, node: NodeFacts) -> int:
        preferences, now = self.situation.options.prefer, self.situation.now
        return -sum(preference.weight for preference in preferences if meets(node, preference.requirement, now))

    def _gpu(self, node: NodeFacts) -> int:
        return -self.scorer.gpu_points(node.hardware_kind)

    def _reservation_share(self, node: NodeFacts) -> float:
        return node.reserved_mb / self.reserved_total_mb if node.reserved_mb > 0 else 0.0

    def _observations(self) -> list[RankKey]:
        """Returns the rank keys for earlier runs: has any, last succeeded, lower memory peaks, faster, more runs."""
        seen = self.situation.observation

        def key(name: str, value: Callable[[Observation], int], absent: int) -> RankKey:
            def of(node: NodeFacts) -> int:
                observation = seen(node)
                return absent if observation is None else value(observation)

            return RankKey(f"observation_{name}", of)

        return [
            key("present", lambda _: 0, 1),
            key("success", lambda run: 0 if run.success else 1, 1),
            key("peak_ram", lambda run: run.peak_ram_mb or _UNKNOWN_PEAK, 0),
            key("peak_vram", lambda run: run.peak_vram_mb or _UNKNOWN_PEAK, 0),
            key("wall", lambda run: run.wall_ms, 0),
            key("samples", lambda run: -run.samples, 0),
        ]


def _with_value(nodes: Sequence[NodeFacts], values: list[Any], wanted: object) -> Sequence[NodeFacts]:
    """Returns the nodes whose entry in the parallel list `values` equals `wanted`."""
    if values.count(wanted) == len(nodes):
        return nodes
    return [node for node, value in zip(nodes, values, strict=True) if value == wanted]


def rank_candidates(candidates: Iterable[NodeFacts], situation: Situation) -> tuple[NodeFacts, ...]:
    """Returns the nodes, best first. They need not be eligible."""
    return tuple(Ranking(tuple(candidates), situation).sorted())


def _turboquant(node: NodeFacts) -> int:
    return -2 if node.turboquant_verified else -int(node.turboquant_supported)


def _unified(node: NodeFacts) -> int:
    if node.resources is None or not node.unified_memory:
        return 0
    return -(1 + max(0, node.resources.memory_class) + int(node.turboquant_verified))


def _pressure(node: NodeFacts) -> int:
    if node.resources is None:
        return _PRESSURE["high"]
    return _PRESSURE.get(node.resources.pressure.lower(), _UNKNOWN_PRESSURE)


def _reservation_ratio(node: NodeFacts) -> float:
    """Returns reserved memory divided by reservable memory; 1 if the node has no reservable memory."""
    if not node.reserved_mb and node.allocatable_mb > 0 >= node.allocatable_mb_cached:
        return 0.0
    reservable = node.reservable_mb
    return node.reserved_mb / reservable if reservable > 0 else 1.0

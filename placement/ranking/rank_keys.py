"""Defines the criteria by which nodes are sorted, called rank keys. Each maps a node to a value; smaller is better.

The first key on which two nodes differ decides. No two nodes tie on all keys, so the input order does not matter.

The keys depend on the ranking policy. `exact` compares free memory first. `banded` compares an overall score first, and
then memory. `need` has a score of its own, and fewer keys.

To add a criterion (`find` has its own order, `load_sort_key` in `index/orders.py`):

1. Yield a `RankKey` from `rank_keys`, after `tier`.
2. The index preselects the best nodes without running the keys. So whenever the new key applies, make
   `EligibleNodes.tied_for_best` in `search/leaders.py` return the whole tier, before it takes a sample. A key that only
   breaks ties, just before `hash`, does not need this step.
3. If the random pick `spread` must respect the key too, add its name to `_DECISIVE_RANK_KEYS` in `ranking/pick.py`.
4. A group's strategy outranks the keys: `pack` takes a worse node that holds all copies. To outrank `pack`, add points
   to `CopiesOnNode.preference`, in `one_copy_on_node` of `claims/capacity.py`. Supervisors have their own order,
   `best_node_for_worker` in `agent/supervision/core/node_order.py`.
5. Describe the key in `RANK_KEY_MEANINGS` of `tests/docs/placement_tables.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import attrs

from ...capabilities.engines.state import ResidentModel
from ...capabilities.values.vital_levels import PRESSURES
from ..experience.observations import Observation
from ..nodes import apple_turboquant
from ..nodes.facts import NodeFacts
from ..nodes.hashing import mix_hash, node_hash, rendezvous_score, text_hash
from ..nodes.headroom import headroom
from ..nodes.matching import preference_points
from ..nodes.node_record import freshness_tier
from ..situation import Situation
from .need_score import NeedBasedScorer
from .resource_keys import is_placed_by_sampling_nodes, lacks_free_matching_gpus, pack_or_spread_key, prefers_free_gpus
from .score import FitScorer

_PRESSURE = {level: rank for rank, level in enumerate(PRESSURES)}
_UNKNOWN_PRESSURE = len(PRESSURES)
# Stands in for an unknown memory peak or run time, so that unknown values rank after all known values. Letting an
# unknown value tie with every known one would make the result of sorting depend on the input order.
_UNKNOWN_PEAK = 1 << 62
# An inference engine unloads an unused model after a keep-alive time. A model is "hot" while over 90 % of that time is
# left, and "warm" while over 50 % is left.
_HOT, _WARM = 0.9, 0.5


@attrs.frozen
class RankKey:
    """One named criterion for sorting nodes. The node with the smaller `value_of(node)` is better."""

    name: str
    value_of: Callable[[NodeFacts], int | float | str | tuple[float, ...]]


def rank_keys(situation: Situation, scorer: FitScorer, reserved_total_mb: Callable[[], int]) -> Iterator[RankKey]:
    """Yields the criteria by which nodes are sorted for this request, most important first.

    `reserved_total_mb` returns the MiB reserved on all candidates.
    """
    options, now, by_score = situation.options, situation.now, situation.policy.rank.by_score
    if options.key:
        # The caller gave a routing key. Order the nodes by rendezvous hashing, so that the same key keeps going to the
        # same node.
        key_hash = text_hash(options.key)
        yield RankKey("key", lambda node: -rendezvous_score(key_hash, node.key, node.weight))
    else:
        # Nodes with a recent load report come first, and then those that the caller prefers.
        yield RankKey("tier", lambda node: freshness_tier(node.state, node.vitals_at, now))
        if options.prefer:
            yield RankKey("prefer", lambda node: -preference_points(node, options.prefer, now))
        if is_placed_by_sampling_nodes(situation):  # the task requests resources, and is to be packed or spread
            yield from _run_history_keys(situation, scorer)
            yield RankKey(*pack_or_spread_key(situation))
        elif prefers_free_gpus(situation):
            yield RankKey("gpus_free", partial(lacks_free_matching_gpus, situation))
        # The ranking policy supplies the main criteria: how well a node suits the task's needs, or its free memory.
        if isinstance(scorer, NeedBasedScorer):
            yield from _need_based_rank_keys(situation, scorer)
        else:
            yield from _memory_based_rank_keys(situation, scorer, reserved_total_mb)
        # Break ties by a hash of the request's seed, or by name if the policy uses no score.
        if by_score:
            yield RankKey("hash", lambda node: mix_hash(options.seed, node_hash(node.key)))
        else:
            yield RankKey("name", lambda node: node.name)
    yield RankKey("node_id", lambda node: node.node_id)


def _need_based_rank_keys(situation: Situation, scorer: NeedBasedScorer) -> Iterator[RankKey]:
    """Yields the criteria by which the ranking policy `need` sorts nodes, most important first.

    Smaller values sort first, so a value is negated where more is better. Network distance comes last, so that it
    rarely matters from which node the request is made.
    """
    task, band_mb = situation.task, situation.policy.rank.band_mb
    yield RankKey("fit_score", lambda node: -scorer.unclamped_points(node))
    if situation.observed:
        yield RankKey("run_time", lambda node: scorer.mean_run_time_ms(node) or _UNKNOWN_PEAK)
    if situation.load is not None:
        yield RankKey("gpu_room", lambda node: scorer.gpu_memory_key(situation.run_mode_on(node)))
    yield RankKey("free_cores", lambda node: -scorer.core_points(node))
    if task.preferred_backends:
        yield RankKey("backend", lambda node: -apple_turboquant.backend_rating(node, task))
    if task.model is None and (runtime := task.wanted_runtime):
        yield RankKey("resident_models", lambda node: -len(loaded_models(node, runtime)))
    yield RankKey("allocatable_ram", lambda node: -(node.allocatable_mb // band_mb))  # similar amounts tie
    yield RankKey("locality", _network_distance)


def _network_distance(node: NodeFacts) -> int:
    if node.is_local:
        return 0
    if node.fast_link:
        return 1
    return 2 if node.network_class in ("", "direct-lan") else 3


def _run_history_keys(situation: Situation, scorer: FitScorer) -> Iterator[RankKey]:
    """Yields the sorting criteria that compare nodes by earlier runs of the task.

    The ranking policy `need` rounds run times to steps of about 7 %, so that nearly equal times tie.
    """
    if not isinstance(scorer, NeedBasedScorer):
        yield from observation_keys(situation)
    elif situation.observed:
        yield RankKey("run_time", scorer.run_history_key)


def _memory_based_rank_keys(situation: Situation, scorer: FitScorer, total_mb: Callable[[], int]) -> Iterator[RankKey]:
    """Yields the criteria by which the ranking policies `banded` and `exact` sort nodes, most important first.

    `total_mb` returns the MiB reserved on all candidates. Amounts of memory are rounded down to a multiple of the
    policy's `band_mb`, so that later criteria decide between nodes with similar amounts.
    """
    task, policy = situation.task, situation.policy.rank
    runtime, band = task.wanted_runtime, policy.band_mb
    if policy.by_score:
        yield RankKey("fit_score", lambda node: -scorer.score(node))
    yield RankKey("allocatable_ram", lambda node: -(node.allocatable_mb // band))
    yield from observation_keys(situation)
    if runtime:
        yield RankKey("resident_models", lambda node: -len(loaded_models(node, runtime)))
    if task.preferred_backends:
        yield RankKey("backend", lambda node: -apple_turboquant.backend_rating(node, task))
    yield RankKey("gpu", lambda node: -scorer.gpu_points(node.hardware_kind))
    yield RankKey("headroom", lambda node: -(headroom(node, task, total_mb()) // band))
    if task.prefers_turboquant:
        yield RankKey("turboquant", lambda node: -apple_turboquant.turboquant_rating(node))
    if task.wants_unified_memory:
        yield RankKey("unified_memory", _unified_memory_key)
    yield RankKey("pressure", _memory_pressure_key)
    if runtime and policy.warmth:
        yield RankKey("warmth", lambda node: -keep_alive_rating(node, runtime, situation.now))
    yield RankKey("reservation_ratio", _reservation_ratio)
    yield RankKey("reservation_share", lambda node: node.reserved_mb / total_mb() if node.reserved_mb > 0 else 0.0)


def observation_keys(situation: Situation) -> list[RankKey]:
    """Returns the rank keys that compare nodes by earlier runs of the task.

    In order, they prefer a node with any recorded run, a successful run, lower memory peaks, a shorter run time, and
    more runs.
    """
    if not situation.observed:
        return []

    def key(name: str, value_of_run: Callable[[Observation], int], *, if_never_run: int) -> RankKey:
        def value_of_node(node: NodeFacts) -> int:
            run = situation.observation(node)
            return if_never_run if run is None else value_of_run(run)

        return RankKey(f"observation_{name}", value_of_node)

    return [  # smaller values sort first
        key("present", lambda _: 0, if_never_run=1),
        key("success", lambda run: 0 if run.success else 1, if_never_run=1),
        key("peak_ram", lambda run: run.peak_ram_mb or _UNKNOWN_PEAK, if_never_run=0),
        key("peak_vram", lambda run: run.peak_vram_mb or _UNKNOWN_PEAK, if_never_run=0),
        key("wall", lambda run: run.wall_ms, if_never_run=0),
        key("samples", lambda run: -run.samples, if_never_run=0),
    ]


def _unified_memory_key(node: NodeFacts) -> int:
    """Ranks nodes with unified memory first, and among them those with a higher memory class or verified TurboQuant."""
    if node.resources is None or not node.unified_memory:
        return 0
    return -(1 + max(0, node.resources.memory_class) + int(node.turboquant_verified))


def _memory_pressure_key(node: NodeFacts) -> int:
    if node.resources is None:
        return _PRESSURE["high"]
    return _PRESSURE.get(node.resources.pressure.lower(), _UNKNOWN_PRESSURE)


def _reservation_ratio(node: NodeFacts) -> float:
    """Returns reserved memory divided by reservable memory; 1 if the node has no reservable memory."""
    if not node.reserved_mb and node.allocatable_mb > 0 >= node.allocatable_mb_cached:
        return 0.0
    reservable = node.reservable_mb
    return node.reserved_mb / reservable if reservable > 0 else 1.0


def loaded_models(node: NodeFacts, runtime: str) -> list[ResidentModel]:
    """Returns the models that the node has in memory for this engine; none if `runtime` is empty."""
    return [model for model in node.resident_models if runtime and model.engine.lower() == runtime]


def keep_alive_rating(node: NodeFacts, runtime: str, now: float) -> int:
    """Returns 2 if a model of this engine has over 90 % of its keep-alive time left, 1 if over 50 %, otherwise 0."""
    warmest = max((model.warmth_at(now) for model in loaded_models(node, runtime)), default=0.0)
    return 2 if warmest > _HOT else int(warmest > _WARM)

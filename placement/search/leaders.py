"""`EligibleNodes`: finds the nodes that can take a task, and those of them that could rank first, by bitsets."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cached_property, partial
from typing import overload

from ..filters.resources import demand_and_model_reasons, described_need_reasons
from ..index.bits import sample_mask
from ..index.preselect import (
    mask_with_enough_free_resources,
    mask_with_gpus_taken,
    mask_with_real_gpus,
)
from ..index.view import View
from ..models.run_modes import RunModeKind
from ..nodes.facts import NodeFacts
from ..nodes.hashing import mix_hash
from ..nodes.node_record import NodeRecord
from ..nodes.running import vllm_gpu_fraction_if_size_unknown
from ..ranking.need_score import NeedBasedScorer
from ..ranking.rank import Ranking
from ..ranking.resource_keys import is_placed_by_sampling_nodes, prefers_free_gpus
from ..ranking.score import FitScorer
from ..request.policy import ScorePolicy
from ..situation import Situation
from .candidates import CandidateIndex
from .run_modes import RunModeIndex, one_node_per_hardware_kind
from .screening import CAPABILITY_RULES, NodeScreen


class EligibleNodes(Sequence[NodeFacts]):
    """The nodes that can take a task, as a sequence that is backed by a bitset.

    The details of the nodes are fetched only when the sequence is read.
    """

    def __init__(self, view: View, candidates: CandidateIndex, situation: Situation) -> None:
        """Finds the nodes that meet the task's requirement, have its resources free, and can run its model.

        Each step narrows down `mask`, a bitset with one bit for each node.
        """
        self._view = view
        self._index = view.index
        self._cache_key: object = None
        self._candidates = candidates
        self._situation = situation
        screen, task = NodeScreen(view, situation, candidates), situation.task
        self._capable_mask = mask = screen.passing(CAPABILITY_RULES, self._index.present)
        """Bitset of the nodes that may be eligible once their current claims have ended."""
        if task.demand:
            mask = mask_with_enough_free_resources(
                view.index, mask, task.demand, task.requirement, situation.card_labels
            )
        mask = screen.passing((described_need_reasons,), mask)
        self._preselection = mask
        """Bitset of the nodes that are eligible if the task's model fits on them."""
        self.mask: int = self._mask_where_model_fits(screen, mask)

    def _mask_where_model_fits(self, screen: NodeScreen, mask: int) -> int:
        """Returns the nodes of the bitset `mask` that have enough memory for the task's model, if it has one."""
        situation, task = self._situation, self._situation.task
        if situation.lacks_size:  # a model is named, but neither its size nor any resources, so nothing can be checked
            mask = 0
        elif situation.sized_load is not None:
            mask &= ~self._run_mode_index.mask_with_run_mode(None)  # None: it fits neither on GPUs nor on CPUs
        # That lookup covers neither what evicting other models would free for a model that starts on demand (`waking`),
        # nor what vLLM takes of unified memory. In those cases, check each node.
        if task.waking is not None or (
            vllm_gpu_fraction_if_size_unknown(task) and self._index.filter_cached(mask, "unified", _has_unified_memory)
        ):
            mask = screen.passing([demand_and_model_reasons], mask)
        return mask

    def __len__(self) -> int:
        return self.mask.bit_count()

    def __iter__(self) -> Iterator[NodeFacts]:
        return iter(self._nodes)

    @overload
    def __getitem__(self, index: int) -> NodeFacts: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[NodeFacts]: ...
    def __getitem__(self, index: int | slice) -> NodeFacts | Sequence[NodeFacts]:
        return self._nodes[index]

    @cached_property
    def _nodes(self) -> tuple[NodeFacts, ...]:
        return tuple(self._candidates.facts_in_mask(self.mask))

    @cached_property
    def _run_mode_index(self) -> RunModeIndex:
        return RunModeIndex(self._index, self._candidates, self._situation, self._preselection)

    def nodes_with_recorded_runs(self) -> Sequence[NodeFacts]:
        return self._candidates.facts_in_mask(self.mask & self._index.mask_of_node_ids(self._situation.observed))

    def one_node_per_hardware_kind(self) -> Sequence[NodeFacts]:
        return self._candidates.facts_in_mask(one_node_per_hardware_kind(self._index, self._capable_mask))

    def nodes_with_best_run_mode(self) -> Sequence[NodeFacts]:
        best = (self.mask & self._run_mode_index.mask_with_run_mode(kind) for kind in RunModeKind)
        return self._candidates.facts_in_mask(next(filter(None, best), self.mask))

    def tied_for_best(self, ranking: Ranking, without: Sequence[NodeFacts]) -> tuple[Sequence[NodeFacts], int]:
        """Narrows the eligible nodes down to those that could rank first, without comparing them one by one.

        The index applies only the first few ranking criteria. The result is the nodes that tie for best on those, and
        the number of criteria applied. The caller applies the rest. Nodes in `without` are ignored.

        With a routing key (`options.key`), the result holds only the node to which that key hashes.
        """
        situation = self._situation
        options, policy = situation.options, situation.policy
        skipped = self._index.mask_of_node_ids([node.node_id for node in without])
        if options.key:
            order = self._index.slots_in_rendezvous_order(options.key, self.mask)
            first_slot = next(slot for slot in order if not skipped >> slot & 1)
            return self._candidates.facts_in_mask(1 << first_slot), 1

        # Keep the most reliable nodes: those with recent load reports, if there are any, before stale and suspect ones.
        tiers = self._index.split_by_tier(self.mask & ~skipped, self._index.fresh_mask(situation.now))
        best_tier = next(filter(None, tiers), 0)
        if is_placed_by_sampling_nodes(situation) and not options.prefer:
            return self._sample_nodes(best_tier), 1
        # The index knows neither the caller's preferences nor any score but the weighted one.
        ranks_by_score = policy.rank.by_score and not options.prefer and policy.score == ScorePolicy.weighted
        if not ranks_by_score:
            return self._candidates.facts_in_mask(best_tier), 1
        if prefers_free_gpus(situation):
            with_free_gpus = best_tier & ~mask_with_gpus_taken(self._index, best_tier, situation.task.requirement)
            best_tier = with_free_gpus or best_tier
        return self._tied_for_best_score(ranking, best_tier)

    def _tied_for_best_score(self, ranking: Ranking, mask: int) -> tuple[Sequence[NodeFacts], int]:
        """Returns the best-scoring nodes of the bitset `mask`, and the number of ranking criteria on which they tie.

        The caller breaks the tie by the later criteria. An earlier, equal placement may have cached the result.
        """
        self._cache_key = self._ranking_cache_key(mask)
        if (cached := self._view.derived.get(self._cache_key)) is not None:
            return cached
        key_names = [key.name for key in ranking.keys]
        score_position = key_names.index("fit_score")
        if not isinstance(ranking.scorer, NeedBasedScorer):
            return self._nodes_with_best_score(mask, ranking.scorer), score_position + 1
        # For this scorer, the index also applies the criteria after the score, up to and including the free cores.
        keys_compared = key_names.index("free_cores") + 1
        keys = ranking.keys[score_position:keys_compared]
        # The index scores similar nodes together. A node with failures, earlier runs or a reduced weight has a score of
        # its own, so it is scored separately.
        observed = self._situation.observed
        individual = self._mask_with_failures | self._index.mask_of_node_ids(observed) | self._candidates.weighted
        return self._run_mode_index.tied_for_best(mask, individual, ranking.scorer, keys), keys_compared

    def _sample_nodes(self, mask: int) -> list[NodeFacts]:
        """Returns a random sample of the nodes in the bitset `mask`, plus those of them that ran the task before."""
        situation = self._situation
        ran_task_before = mask & self._index.mask_of_node_ids(situation.observed)
        preferred = mask
        # Draw from the most suitable nodes, if there are any, so that the others do not crowd them out of the sample.
        # For work without GPUs, those are the nodes without GPUs. Otherwise they have real GPUs other than small APUs.
        if situation.task.demand and not situation.task.demand.gpu_count:
            preferred = mask & ~self._index.filter_cached(mask, "has_gpus", lambda record: record.has_gpus)
        elif small_apus := self._index.filter_cached(mask, "small_apu", lambda record: record.has_small_apu):
            preferred = mask & ~small_apus & mask_with_real_gpus(self._index)
        sample = sample_mask(preferred or mask, situation.options.sample, partial(mix_hash, situation.options.seed))
        return self._candidates.facts_in_mask(ran_task_before | sample)

    def cache_tied_nodes(self, tied: Sequence[NodeFacts], keys_compared: int) -> None:
        """Caches the nodes that tie for first place.

        Actor frameworks repeat one placement many times, and change only the seed that breaks the tie.
        """
        if self._cache_key is not None:
            self._view.remember(self._cache_key, (tied, keys_compared))

    def _ranking_cache_key(self, tier: int) -> object:
        """Returns the key under which to cache the ranking of the nodes in the bitset `tier`.

        Returns None, for no caching, if reservations, past runs, failures or loaded models affect the ranking.
        """
        situation = self._situation
        if (
            situation.state.reservations
            or situation.observed
            or situation.deciding is not None
            or situation.task.wanted_runtime
        ):
            return None
        return EligibleNodes, situation.task, situation.policy, self.mask, tier

    def reserved_mb(self) -> int:
        """Returns the MiB that are reserved on the eligible nodes."""
        return self._candidates.reserved_mb(self.mask)

    def _nodes_with_best_score(self, mask: int, scorer: FitScorer) -> list[NodeFacts]:
        """Returns the nodes of `mask` that have the highest fit score."""
        candidates = self._candidates
        default_penalty = scorer.penalty_without_reservations
        penalised = mask & (self._mask_with_penalties | candidates.weighted)

        # Score the nodes without reservations, failures or a reduced weight in bulk, grouped by their hardware.
        plain_groups = candidates.group_by_hardware_points(
            mask & ~penalised, lambda kind: scorer.hardware_points(kind) + default_penalty
        )
        best_score = candidates.best_score(plain_groups)
        best_nodes = candidates.facts_in_mask(candidates.mask_with_min_score(best_score, plain_groups))
        if not penalised:
            return best_nodes

        # Score the penalised nodes one by one. Penalties only lower a score, so skip the nodes that cannot reach the
        # best score even without their penalties.
        penalised_groups = candidates.group_by_hardware_points(penalised, scorer.hardware_points)
        contenders = candidates.mask_with_min_score(best_score, penalised_groups)
        for entry in candidates.entries.items_in_mask(contenders):
            score = scorer.score_from_precomputed_points(entry.points, entry.facts)
            if score > best_score:
                best_nodes = [entry.facts]
                best_score = score
            elif score == best_score:
                best_nodes = [*best_nodes, entry.facts]
        return best_nodes

    @cached_property
    def _mask_with_penalties(self) -> int:
        """Bitset of the nodes whose fit score may be lowered by reservations or recent failures."""
        reservations = self._situation.state.reservations
        mask = self._index.mask_of_node_ids(reservations) | self._mask_with_failures
        return mask | self._candidates.reserving if len(reservations) > 1 else mask

    @cached_property
    def _mask_with_failures(self) -> int:
        deciding = self._situation.deciding
        if deciding is None:
            return 0
        return self._index.mask_of_node_ids(deciding.by_node) if deciding.anywhere is None else self.mask


def _has_unified_memory(node: NodeRecord) -> bool:
    return node.capabilities is not None and any(group.unified for group in node.capabilities.devices)

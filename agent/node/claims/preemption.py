"""Decides which of this node's jobs and claims yield to a waiting request. `eviction` chooses among them. No I/O.

    the claim, in this order                    yields to a waiting request          a submitted task then
    has left its GPUs unused for `max_idle`     of another user                      is lost
    is preemptible                              that is not preemptible              waits again
    is a job beyond `guaranteed_gpus`           whose user stays within that number  waits again

An idle task is lost because it would idle again, and so be evicted for ever. Its user goes last in this node's queue
until its GPUs are free. Otherwise that user's own requests could reserve them, or get them back.

A job is *beyond the guarantee* if its user's older claims hold that many GPUs. The nodes need no agreement on this.
Each gossips the grant times of each user's oldest claims, the *seniors*. These times are never converted between
clocks, so all nodes put the claims in one order. It follows that:

- no evictions, however many nodes make them at once, take a user below the guarantee, and a user's oldest job finishes;
- a victim's user holds too much to evict in return;
- a node that is cut off, or that lacks the setting, only hides seniors, which protects more jobs.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cache

from ....capabilities.support.phrases import format_duration, pluralise
from ....placement.index.view import View
from ....placement.nodes.node_record import NodeState
from ....placement.resources.demand import GPUS, MILLI_PER_UNIT
from ....placement.resources.stock import busy_threshold_mb
from ....placement.resources.usage import MAX_SENIOR_CLAIMS, SeniorClaim
from ...protocol.evictions import EVICTED_FROM_NODE, LOSE, MAX_EVICTION_GRACE_SECONDS, EvictionRule
from ..gpus import GpuDevice
from .accounting import ResourceAccounting
from .claim import Claim, ClaimRequest
from .eviction import EvictionCandidate, describe_waiter, resources_freed_by_stopping
from .gpu_idleness import GpuIdleTracker
from .queue_messages import EvictionCost, EvictionRank
from .queue_ticket import QueueTicket

# Seconds for which a request must have held its backfill reservation before it evicts. By then, a reservation that was
# only on trial is gone, and gossip has told what the request's user holds.
SETTLE_SECONDS = 2.0
# Seconds after an idle victim's end for which its user still goes last. A driver frees the memory a little later, and
# the waiting agent must then claim it.
GO_LAST_SECONDS = 10.0
_RANK_BY_RULE = {
    EvictionRule.IDLE: EvictionRank.IDLE,
    EvictionRule.PREEMPTIBLE: EvictionRank.PREEMPTIBLE,
    EvictionRule.GUARANTEE: EvictionRank.GUARANTEE,
}

_SeniorsByUser = Mapping[str, Sequence[tuple[str, SeniorClaim]]]
"""Each user's senior claims, with the ids of their nodes."""


class Preemption:
    """Tracks the claims that may yield. `user_of` returns the key by which fair share knows a claim's user."""

    def __init__(self, accounting: ResourceAccounting, user_of: Callable[[Claim], str]) -> None:
        self._accounting = accounting
        self._user_of = user_of
        self.idleness: GpuIdleTracker = GpuIdleTracker()
        self.get_view: Callable[[], View] = View.of
        """A callback that returns what this node knows of the cluster."""
        self._claims: dict[int, Claim] = {}
        """By fence, the claims that can yield, can count towards a guarantee, or are stopping."""
        self._seniors: dict[str, list[Claim]] = {}
        self._victim_ended_at = -math.inf
        self._goes_last_until: dict[str, float] = {}
        self.has_yielding_claims: bool = False
        """True if some claim is preemptible or has been idle for too long."""

    @property
    def _guaranteed_milli(self) -> int:
        return MILLI_PER_UNIT * self._accounting.settings.guaranteed_gpus

    @property
    def seniors(self) -> tuple[SeniorClaim, ...]:
        """Each user's oldest claims on this node, up to the guarantee, as they are gossiped."""
        rows = [
            SeniorClaim(user, _granted_ms(claim), claim.total_gpu_milli)
            for user, claims in self._seniors.items()
            for claim in claims
        ]
        return tuple(sorted(rows, key=lambda row: row.granted_ms)[:MAX_SENIOR_CLAIMS])

    def update(self, changed: Iterable[Claim], ended: Sequence[Claim], now: float) -> None:
        """Takes note of the claims that have changed or ended since the last call, and of the time."""
        settings = self._accounting.settings
        has_rules_for_gpus = settings.guaranteed_gpus or settings.max_idle_s
        for claim in changed:
            if claim.is_preemptible or claim.is_cancelled or (claim.gpus and has_rules_for_gpus):
                self._claims[claim.fence] = claim
        for claim in ended:
            self._claims.pop(claim.fence, None)
            if claim.eviction:
                self._victim_ended_at = now
        self._goes_last_until = {user: until for user, until in self._goes_last_until.items() if until > now}
        evicted = [claim for claim in (*self._claims.values(), *ended) if claim.eviction == LOSE]
        self._goes_last_until |= {self._user_of(claim): now + GO_LAST_SECONDS for claim in evicted}

        self._seniors = {}
        self.has_yielding_claims = False
        for claim in sorted(self._claims.values(), key=_local_age_order):
            if claim.is_held or claim.is_stopping:
                continue
            # A claim that can be evicted by another rule protects nothing, so it must not expose a younger job.
            if self._has_idled_too_long(claim, now):
                self._goes_last_until.setdefault(self._user_of(claim), now)  # until the next update looks again
                self.has_yielding_claims = True
            elif claim.is_preemptible:
                self.has_yielding_claims = True
            elif claim.gpus and settings.guaranteed_gpus and not claim.idle_limit_s:
                older = self._seniors.setdefault(self._user_of(claim), [])
                if sum(senior.total_gpu_milli for senior in older) < self._guaranteed_milli:
                    older.append(claim)

    def goes_last(self, user: str) -> bool:
        """Returns True while a claim of the user has idled too long or is evicted for that, and for a moment after."""
        return user in self._goes_last_until

    def must_hold_back(self, request: ClaimRequest, now: float) -> bool:
        """Returns True for a preemptible request just after a victim has stopped.

        The request for which that victim was evicted may be absent for a moment, as while its queue sends it again. It
        would then have to evict a second time.
        """
        return request.preemptible and now < self._victim_ended_at + SETTLE_SECONDS

    def rule_for(self, claim: Claim, now: float) -> EvictionRule | None:
        """Returns the first rule by which a claim may be evicted now, if a suitable request waits."""
        if claim.is_held or claim.is_stopping:
            return None
        if self._has_idled_too_long(claim, now):
            return EvictionRule.IDLE
        if claim.is_preemptible:
            return EvictionRule.PREEMPTIBLE
        return EvictionRule.GUARANTEE if self._is_beyond_guarantee(claim) else None

    def describe_claim(self, claim: Claim, now: float) -> dict[str, object]:
        """Returns the fields of a claim in API responses that say whether it yields, or soon will for being idle."""
        rule = self.rule_for(claim, now)
        idle_left_s = self._seconds_until_too_idle(claim, now)
        is_warned = not claim.is_stopping and idle_left_s <= self._accounting.settings.max_idle_s / 2
        return {
            "yields": None if rule is None else rule.value,
            "yields_in_s": round(max(0.0, idle_left_s), 1) if is_warned else None,
        }

    def _has_idled_too_long(self, claim: Claim, now: float) -> bool:
        return self._seconds_until_too_idle(claim, now) <= 0

    def _seconds_until_too_idle(self, claim: Claim, now: float) -> float:
        """Returns when the claim yields if its GPUs stay unused, or infinity if it cannot yield for that."""
        max_idle_s = self._accounting.settings.max_idle_s
        if not (max_idle_s and claim.gpus) or claim.worker or (claim.group and not claim.is_preemptible):
            return math.inf
        # Only a keeper can stop the claim's processes. Without one, their memory would keep the GPU busy.
        devices = self._accounting.measurement.devices
        if not claim.has_keeper and any(claim.holds_gpu(device) and _has_memory_in_use(device) for device in devices):
            return math.inf
        return max_idle_s - self.idleness.unused_seconds(claim, now)

    def _is_beyond_guarantee(self, claim: Claim) -> bool:
        if not (self._guaranteed_milli and claim.gpus and claim.has_keeper) or claim.worker or claim.group:
            return False
        user, view = self._user_of(claim), self.get_view()
        older_here = (
            senior.total_gpu_milli
            for senior in self._seniors.get(user, ())
            if _local_age_order(senior) < _local_age_order(claim)
        )
        older_elsewhere = (
            senior.gpu_milli
            for node_id, senior in _seniors_on_other_nodes(view).get(user, ())
            if (senior.granted_ms, node_id) < (_granted_ms(claim), view.here)
        )
        return sum(older_here) + sum(older_elsewhere) >= self._guaranteed_milli

    def is_within_guarantee(self, ticket: QueueTicket, wanted_milli: int) -> bool:
        """Returns True if a request's user would hold at most the guarantee with `wanted_milli` more here."""
        share = ticket.summary.share
        reported_milli = share.elsewhere if share.pool == GPUS else 0
        # The user's own agent may see less of the cluster than this node. Without the seniors, a user could then evict
        # here and be evicted here, in turns.
        seniors = _seniors_on_other_nodes(self.get_view()).get(ticket.user, ())
        elsewhere_milli = max(reported_milli, sum(senior.gpu_milli for _, senior in seniors))
        here_milli = sum(
            claim.total_gpu_milli
            for claim in self._claims.values()
            if not claim.is_held and self._user_of(claim) == ticket.user
        )
        return elsewhere_milli + here_milli + wanted_milli <= self._guaranteed_milli

    def candidates(
        self, ticket: QueueTicket, now: float, may_use_guarantee: Callable[[], bool]
    ) -> list[EvictionCandidate]:
        """Returns the claims that yield to a waiting request, and with them those that are stopping anyway.

        `may_use_guarantee` returns True if jobs beyond the guarantee yield to the request. It is seldom needed.
        """
        if ticket.request.preemptible or not self._claims:
            return []
        may_use_guarantee = cache(may_use_guarantee)
        yielding = [
            (claim, rule)
            for claim in self._claims.values()
            if (rule := self._rule_towards(ticket.user, claim, now)) is not None
            if rule is not EvictionRule.GUARANTEE or may_use_guarantee()
        ]

        # A victim's GPU memory may be freed a moment after its claim. Until then, the request seems to need another.
        is_settled = now >= max(ticket.ready_to_evict_since, self._victim_ended_at) + SETTLE_SECONDS
        victims = [self._build_victim(claim, rule, now, is_settled=is_settled) for claim, rule in yielding]
        stopping = [claim for claim in self._claims.values() if _is_stopping_soon(claim, now)]
        if not (victims or any(claim.is_preempted for claim in stopping)):
            return []
        return [*(self._build_stopping(claim, now) for claim in stopping), *_join_copies_of_groups(victims)]

    def _rule_towards(self, user: str, claim: Claim, now: float) -> EvictionRule | None:
        """Returns the rule by which a claim yields to `user`, if that user stays within the guarantee."""
        rule = self.rule_for(claim, now)
        if rule is not None and self._user_of(claim) == user:
            return EvictionRule.PREEMPTIBLE if claim.is_preemptible else None
        return rule

    def _build_victim(self, claim: Claim, rule: EvictionRule, now: float, *, is_settled: bool) -> EvictionCandidate:
        return EvictionCandidate(
            free_at=now,
            used_at=-(claim.granted_at or now),  # without GPUs to lose, the youngest goes first
            amounts=resources_freed_by_stopping(claim, self._accounting),
            text=f"{claim.work_and_user} {self._explain(rule)}",
            claim=claim,
            # A job whose keeper has not arrived yet would count as a failure of this node.
            is_evictable=is_settled and not claim.awaits_keeper,
            rule=rule,
            cost=EvictionCost(_RANK_BY_RULE[rule], self.lost_gpu_seconds(claim, rule, now)),
            fence=claim.fence,
        )

    def _build_stopping(self, claim: Claim, now: float) -> EvictionCandidate:
        amounts = resources_freed_by_stopping(claim, self._accounting)
        text = f"{claim.work_and_user} is stopping"
        return EvictionCandidate(now, now, amounts, text, cost=EvictionCost(EvictionRank.BEGUN), fence=claim.fence)

    def lost_gpu_seconds(self, claim: Claim, rule: EvictionRule, now: float) -> float:
        """Returns the GPU time that an eviction throws away, unless the work saves itself."""
        if rule is EvictionRule.ON_DEMAND:  # It finishes its requests.
            return 0.0
        held_s = now - (claim.granted_at or now)
        unused_s = self.idleness.unused_seconds(claim, now) if rule is EvictionRule.IDLE else 0.0
        return max(0.0, held_s - unused_s) * claim.total_gpu_milli / MILLI_PER_UNIT

    def _explain(self, rule: EvictionRule) -> str:
        settings = self._accounting.settings
        if rule is EvictionRule.IDLE:
            return f"has left its GPUs idle for {format_duration(settings.max_idle_s)}"
        if rule is EvictionRule.GUARANTEE:
            return f"is beyond its user's {pluralise(settings.guaranteed_gpus, 'guaranteed GPU')}"
        return "is preemptible"

    def explain_guarantee(self, *, is_within: bool) -> str:
        """Returns why the guarantee makes no room for a request for GPUs, whose user would or would not stay within."""
        guarantee = f"the guarantee of {pluralise(self._accounting.settings.guaranteed_gpus, 'GPU')}"
        if is_within:
            return f"too few running jobs are beyond {guarantee}, and groups and workers never are"
        return f"no job yields to it, because its user would exceed {guarantee}"

    def stop_reason(self, rule: EvictionRule, request: ClaimRequest) -> str:
        """Returns what a victim is told, such as "was evicted from beta for job 5 of bob: it is preemptible"."""
        view = self.get_view()
        node = view.get(view.here)
        node_name = "its node" if node is None else node.name
        return f"{EVICTED_FROM_NODE}{node_name} for {describe_waiter(request)}: it {self._explain(rule)}"


def _granted_ms(claim: Claim) -> int:
    return max(0, round(1000 * (claim.granted_at or 0.0)))


def _local_age_order(claim: Claim) -> tuple[int, int]:
    return _granted_ms(claim), claim.fence


def _has_memory_in_use(device: GpuDevice) -> bool:
    """Returns True unless the GPU is known to have no program on it."""
    if device.used_mb is None or device.used_mb >= busy_threshold_mb(device.group.memory_mb or 0):
        return True
    return any(process.computes and not process.draws for process in device.condition.processes)


def _is_stopping_soon(claim: Claim, now: float) -> bool:
    """Returns True if the claim ends no later than a victim would. Workers are left out, as they may be replaced."""
    if not claim.is_cancelled or (claim.worker and not claim.is_preempted):
        return False
    return claim.limit_at is not None and claim.limit_at <= now + MAX_EVICTION_GRACE_SECONDS


def _seniors_on_other_nodes(view: View) -> _SeniorsByUser:
    """Returns what the other nodes gossip. A suspected node is left out, because its claims may have ended unheard."""
    cached: _SeniorsByUser | None = view.derived.get(SeniorClaim)
    if cached is not None:
        return cached
    seniors: dict[str, list[tuple[str, SeniorClaim]]] = {}
    for node in view.index.indexed_nodes.items_in_mask(view.index.present):
        record = node.record
        if record.node_id != view.here and record.state is NodeState.ALIVE and record.usage is not None:
            for senior in record.usage.seniors:
                seniors.setdefault(senior.user, []).append((record.node_id, senior))
    view.remember(SeniorClaim, seniors)
    return seniors


def _join_copies_of_groups(victims: Iterable[EvictionCandidate]) -> list[EvictionCandidate]:
    """Makes one candidate of each group's copies on this node, because they stop together."""
    by_group: dict[object, list[EvictionCandidate]] = {}
    for victim in victims:
        claim = victim.claim
        key = (claim.holder, claim.uid, claim.group) if claim is not None and claim.group else victim.fence
        by_group.setdefault(key, []).append(victim)
    return [EvictionCandidate.for_group(copies) for copies in by_group.values()]

"""The running totals of a ledger equal a full recount, and no change looks at the other claims."""

import contextlib
import math
import random
import sys
from collections import Counter

import pytest
from shoal.agent.node.claims.accounting import CapacitySettings, NodeMeasurement, ResourceAccounting
from shoal.agent.node.claims.claim import ClaimDenied, ClaimRequest
from shoal.agent.node.claims.claim_manager import ClaimManager
from shoal.agent.node.claims.fairness import amounts_held_by_users
from shoal.agent.node.claims.ledger import ClaimLedger
from shoal.agent.node.clock import Clock
from shoal.agent.node.gpus import expand_gpu_groups
from shoal.agent.node.state.directory import StateDirectory
from shoal.capabilities import NodeCapabilities
from shoal.capabilities.values.devices import DeviceGroup
from shoal.placement import Demand

GROUPS = [DeviceGroup(kind="gpu", vendor="nvidia", count=4, vram_mb=24000)]
NODE = NodeMeasurement(
    NodeCapabilities({"cpu_usable_milli": 64000, "ram_mb": 1 << 18}, GROUPS), 1 << 18, expand_gpu_groups(GROUPS)
)


def random_request(chance, claim_id):
    demand = Demand(
        cpus_milli=chance.choice([0, 10, 1000]),
        memory_mb=chance.choice([0, 8, 900]),
        gpu_milli=chance.choice([0, 0, 100, 250, 1000, 2000]),
        counters={"seats": chance.randrange(3)},
    )
    who = {"holder": chance.choice("xy"), "uid": chance.randrange(2), "user": chance.choice(["ann", "bob"])}
    terms = {"ttl": chance.choice([5.0, 60.0]), "hold": chance.random() < 0.3, "time_s": chance.choice([None, 30.0])}
    return ClaimRequest(claim_id=claim_id, demand=demand, **who, **terms)


def change(chance, ledger, accounting, now):
    claim_id = str(chance.randrange(25))
    if (claim := ledger.get(claim_id)) is None:
        with contextlib.suppress(ClaimDenied):
            ledger.grant([random_request(chance, claim_id)], accounting.stock, NODE, now)
        return
    chance.choice(
        [
            lambda: ledger.renew(claim_id, chance.choice([None, 2.0, 90.0]), now),
            lambda: ledger.roll_back(ledger.renew(claim_id, 90.0, now), chance.choice([claim, None])),
            lambda: ledger.release(claim_id),
            lambda: ledger.cancel(claim, now),
            lambda: ledger.adopt(claim, 7),
            lambda: ledger.record_worker(claim, "web", now),
        ]
    )()


def summed(pairs):
    totals = Counter()
    for key, amount in pairs:
        totals[key] += amount
    return dict(+totals)


def assert_as_recounted(ledger, accounting):
    claims, usage = list(ledger), accounting.usage
    amounts = [
        (it, pair) for it in claims for pair in (*it.non_gpu_amounts, ("gpus", it.gpu_milli * len(it.gpus))) if pair[1]
    ]
    assert [it.fence for it in claims] == sorted(it.fence for it in claims)
    assert ledger.next_action_at == min((it.ends_at for it in claims), default=math.inf)
    assert dict(ledger.count_by_user) == summed(((it.holder, it.uid), 1) for it in claims)
    assert (usage.claims, dict(usage.claimed)) == (
        len(claims),
        summed(pair for it in claims for pair in it.non_gpu_amounts),
    )
    held = summed(((it.user, pool), amount) for it, (pool, amount) in amounts if not it.is_held)
    assert dict(amounts_held_by_users(ledger, by_name=True)) == held
    holders = {(holder.name, pool) for holder in usage.holders for pool in holder.pools}
    assert holders == {(it.user, pool) for it, (pool, _) in amounts}
    shapes = (((it.gpu_milli * len(it.gpus), it.cpus_milli, it.memory_mb, False), 1) for it in claims if it.gpus)
    assert dict(ledger.shapes) == summed(shapes)
    for gpu, device in zip(usage.gpus, NODE.devices, strict=True):
        on_it = [it for it in claims if it.holds_gpu(device)]
        assert list(ledger.claims_by_gpu.get(device.identity, {}).values()) == on_it
        assert gpu.claimed_milli == sum(it.gpu_milli for it in on_it)
        assert gpu.claimed_mb == sum(it.gpu_memory_mb for it in on_it)


@pytest.mark.parametrize("seed", range(8))
def test_running_totals_equal_a_full_recount(seed):
    chance, ledger, accounting = (
        random.Random(seed),
        ClaimLedger(),
        ResourceAccounting(CapacitySettings(counters=(("seats", 30),))),
    )
    changed, followed = ledger.subscribe_to_changes(), {}
    for now in range(300):
        over = {claim.fence for claim in ledger if claim.ends_at <= now}
        assert {
            ledger.release(claim.claim_id).fence
            for claim in iter(lambda: ledger.first_due_claim(now), None)  # noqa: B023
        } == over
        accounting.update(ledger, NODE)
        change(chance, ledger, accounting, now)
        accounting.update(ledger, NODE)
        assert_as_recounted(ledger, accounting)
        if chance.random() < 0.3:
            followed |= changed
            for fence in [fence for fence, claim in changed.items() if not ledger.is_active(claim)]:
                del followed[fence]
            changed.clear()
            assert followed == {claim.fence: claim for claim in ledger}
    assert ledger.fence > 50


class Machine:
    record, gpus = NODE.record, NODE.devices

    def available_memory_mb(self):
        return NODE.free_mb

    def gpu_is_gone(self, _identity):
        return False

    async def measure_gpus(self):
        pass


@pytest.mark.parametrize("gpu_milli", [0, 1])
async def test_cost_of_a_claim_does_not_grow_with_hundreds_of_existing_claims(tmp_path, gpu_milli):
    state, now = StateDirectory(tmp_path / "state"), [1e9]
    claims = ClaimManager(state, Clock(lambda: now[0], lambda: now[0] - 1e9, lambda: "boot"), Machine())

    async def grant(claim_id, ttl):
        demand = Demand(cpus_milli=10, memory_mb=8, gpu_milli=gpu_milli)
        await claims.grant_claims([ClaimRequest(claim_id=claim_id, holder="x", uid=0, ttl=ttl, demand=demand)])

    async def calls_of_a_cycle():
        events = Counter()
        sys.setprofile(lambda _frame, event, _argument: events.update([event]))
        try:
            await grant("released", 60.0)
            await claims.renew("released", None)
            await claims.release("released")
            await grant("expired", 1.0)
            now[0] += 2
            claims.refresh()
        finally:
            sys.setprofile(None)
        return events["call"]

    await grant("first", 3600.0)
    alone = await calls_of_a_cycle()
    for number in range(300):
        await grant(str(number), 3600.0)
    assert min([await calls_of_a_cycle() for _ in range(2)]) < 1.2 * alone
    assert claims.outcomes.counts["expired"] == 3
    state.close()

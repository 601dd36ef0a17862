"""Which jobs and claims a node evicts. `tests/sim/properties/test_preemption.py` has the rules in a whole cluster."""

import itertools
import random

import attrs
import pytest
from shoal.agent.cluster.section_fields import usage_to_record_fields
from shoal.agent.node.claims.accounting import CapacitySettings, NodeMeasurement, ResourceAccounting
from shoal.agent.node.claims.claim import Claim, ClaimDenied, ClaimRequest
from shoal.agent.node.claims.ledger import ClaimLedger
from shoal.agent.node.claims.preemption import GO_LAST_SECONDS, SETTLE_SECONDS
from shoal.agent.node.claims.queue_messages import EvictionRank, UserShare, WaitGroupSummary
from shoal.agent.node.claims.wait_queue import WaitQueue
from shoal.agent.node.gpus import expand_gpu_groups
from shoal.agent.protocol.evictions import EvictionRule
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.capabilities.probes.access.findings import Condition, GpuUser
from shoal.placement import Demand, NodeRecord, View
from shoal.placement.nodes.node_record import NodeState
from shoal.placement.resources.usage import SeniorClaim, Usage, usage_from_plain

HOUR = 3600


class Box:
    """The node "box" with GPUs of 24 GiB. A claim's id names its user before a hyphen, as in "ann-1"."""

    def __init__(self, gpus=1, **settings):
        groups = [DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=24576, count=gpus)]
        self.have = NodeCapabilities({"cpu_usable_milli": 8000}, groups)
        self.devices = expand_gpu_groups(groups)
        self.ledger, self.accounting, self.now = ClaimLedger(), ResourceAccounting(CapacitySettings(**settings)), 1e6
        self.queue = WaitQueue(self.ledger, self.accounting, by_name=True)
        self.view = View.of([NodeRecord(node_id="box", name="box")], here="box")
        self.queue.preemption.get_view = lambda: self.view
        self.victims(0)

    def victims(self, after=SETTLE_SECONDS):
        """Lets time pass, and returns the rule by which each claim must be evicted then."""
        self.now += after
        self.queue.preemption.idleness.observe(self.devices, self.now)
        self.accounting.update(self.ledger, NodeMeasurement(self.have, None, self.devices), self.now)
        self.queue.update(self.now)
        return {order.claim.claim_id: order.rule for order in self.queue.claims_to_stop(self.now)}

    def measure(self, utilisation, *, gpu=0, used_mb=0, processes=()):
        condition = Condition(utilisation=utilisation, processes=processes)
        measured = attrs.evolve(self.devices[gpu], condition=condition, used_mb=used_mb)
        self.devices = [measured if device.index == gpu else device for device in self.devices]
        self.victims(0)

    def run(self, name, gpus=1, *, has_keeper=True, **terms):
        (claim,) = self.queue.grant([request(name, gpus, **terms)], self.now)
        if has_keeper:
            self.ledger.adopt(claim, claim.uid)
        self.victims(10)

    def wait(self, name, gpus=1, *, elsewhere=0, summary=None, **terms):
        share = UserShare(elsewhere=1000 * elsewhere, total=32000)
        summary = WaitGroupSummary(name, **{"reserves": 1, "lease": 1e6, "share": share} | (summary or {}))
        ticket = request(name, gpus, ticket=name, **terms), summary
        self.queue.put_ticket(*ticket, self.now)
        self.victims(0)
        return self.queue.ticket_status(*ticket, self.now)

    def evict(self):
        orders = self.queue.claims_to_stop(self.now)
        return [self.ledger.cancel(order.claim, self.now, order.reason, order.rule) for order in orders]

    def hear(self, *seniors, node="other", state=NodeState.ALIVE):
        """Lets another node gossip claims of one GPU each, given as (user, seconds ago)."""
        rows = tuple(SeniorClaim(user, round(1000 * (self.now - age)), 1000) for user, age in seniors)
        usage = usage_from_plain(Usage(seniors=rows).to_plain(), "usage")
        self.view = self.view.replace(NodeRecord(node_id=node, name=node, state=state, **usage_to_record_fields(usage)))

    def describe(self, name):
        return self.queue.preemption.describe_claim(self.ledger.get(name), self.now)


def request(name, gpus, cpus=0, **terms):
    user = name.partition("-")[0]
    demand = Demand(gpu_milli=round(1000 * gpus), cpus_milli=1000 * cpus)
    terms = {"grace_s": 30.0} | terms
    return ClaimRequest(claim_id=name, holder="desk", uid=len(user), user=user, demand=demand, ttl=1e9, **terms)


def test_nothing_yields_without_the_flag_or_a_setting():
    box = Box(2)
    box.run("ann-1")
    box.run("ann-2")
    box.measure(0)
    assert box.wait("bob-1").cost.rank == EvictionRank.NONE
    assert box.victims(100 * HOUR) == {}
    assert box.queue.preemption.seniors == ()
    assert box.describe("ann-2") == {"yields": None, "yields_in_s": None}


@pytest.mark.parametrize("waiter", ["bob-1", "ann-2"])
def test_preemptible_claim_yields_to_anybody_once_the_reservation_has_settled(waiter):
    box = Box()
    box.run("ann-1", preemptible=True, job="3")
    assert box.wait(waiter, job="5").reason == "waits for an eviction: job 3 of ann is preemptible"
    assert box.victims(SETTLE_SECONDS - 0.1) == {}
    assert box.victims(0.2) == {"ann-1": EvictionRule.PREEMPTIBLE}
    (victim,) = box.evict()
    assert victim.stop_reason == f"was evicted from box for job 5 of {waiter[:3]}: it is preemptible"
    assert victim.eviction == "requeue"


def test_request_without_a_reservation_or_that_would_not_fit_evicts_nobody():
    box = Box(2)
    box.run("ann-1", preemptible=True)
    box.run("ann-2")
    box.wait("bob-1", summary={"reserves": 0})
    box.wait("cy-1", 2)
    assert box.victims(HOUR) == {}


def test_preemptible_request_evicts_nobody_and_waits_behind_all_others():
    box = Box(guaranteed_gpus=1)
    box.run("ann-1", preemptible=True)
    box.wait("bob-1", preemptible=True)
    assert box.victims(HOUR) == {}
    assert box.wait("cy-1", elsewhere=30).ahead == 0


def test_offer_to_a_preemptible_request_blocks_only_other_preemptible_ones():
    box = Box()
    assert box.wait("ann-1", preemptible=True).grantable == 1
    with pytest.raises(ClaimDenied, match="kept for an older waiter: ann"):
        box.queue.grant([request("cy-1", 1, preemptible=True)], box.now)
    assert box.queue.grant([request("bob-1", 1)], box.now)


def test_preemptible_work_does_not_slip_into_the_place_of_a_victim():
    box = Box()
    box.run("ann-1", preemptible=True)
    box.ledger.cancel(box.ledger.get("ann-1"), box.now, "was evicted", EvictionRule.PREEMPTIBLE)
    box.ledger.release("ann-1")
    assert box.wait("cy-1", preemptible=True).grantable == 0
    with pytest.raises(ClaimDenied, match="just evicted"):
        box.queue.grant([request("ann-2", 1, preemptible=True)], box.now)
    box.victims()
    assert box.wait("cy-1", preemptible=True).grantable == 1


def test_victims_are_idle_then_preemptible_then_beyond_the_guarantee():
    box = Box(4, guaranteed_gpus=3, max_idle_s=HOUR)
    box.run("cy-idle")
    box.run("cy-meek", preemptible=True)
    box.run("ann-1")
    box.run("ann-2")
    box.hear(("ann", HOUR), ("ann", HOUR))
    box.measure(0, gpu=box.ledger.get("cy-idle").gpus[0])
    box.victims(HOUR)
    expected = {"cy-idle": "idle", "cy-meek": "preemptible", "ann-2": "guarantee"}
    for count in (1, 2, 3):
        box.wait("bob-1", count)
        assert box.victims() == dict(itertools.islice(expected.items(), count))


def test_victims_lose_the_least_gpu_time():
    box = Box(4)
    box.run("ann-old", preemptible=True)
    box.run("ann-young", preemptible=True)
    box.victims(100)
    box.run("ann-wide", 2, preemptible=True)
    box.victims(300)
    box.wait("bob-1")
    assert list(box.victims()) == ["ann-young"]
    box.wait("bob-1", 2)
    assert list(box.victims()) == ["ann-wide"]


def test_one_eviction_is_enough_while_its_victim_stops_and_for_a_moment_after():
    box = Box(2)
    box.run("ann-1", preemptible=True)
    box.run("ann-2", preemptible=True)
    assert box.wait("bob-1").latest == float("inf")
    box.victims()
    box.evict()
    status = box.wait("bob-1")
    assert (status.cost.rank, status.latest, box.victims(29)) == (EvictionRank.BEGUN, 30, {})

    gpu = box.ledger.release("ann-2").gpus[0]
    box.measure(0, gpu=gpu, used_mb=20000, processes=(GpuUser(1, 20000),))
    assert box.victims(SETTLE_SECONDS - 0.1) == {}


def test_request_waits_for_a_cancelled_job_unless_that_takes_longer_than_an_eviction():
    for grace_s, expected in ((30, []), (HOUR, ["ann-1"])):
        box = Box(2)
        box.run("ann-1", preemptible=True)
        box.run("cy-1", grace_s=grace_s)
        box.ledger.cancel(box.ledger.get("cy-1"), box.now)
        box.wait("bob-1")
        assert list(box.victims()) == expected


def test_forecast_frees_a_victim_only_once():
    box = Box(2)
    box.run("ann-1", 0.5, preemptible=True)
    box.run("cy-1", 0.5, time_s=HOUR)
    box.run("cy-2", time_s=2 * HOUR)
    assert box.wait("bob-1").starts[0].at > HOUR / 2


def test_next_task_of_an_array_settles_anew():
    box = Box(2)
    box.run("ann-1", preemptible=True)
    box.wait("bob-1", summary={"tasks": 5, "reserves": 1})
    assert box.victims() == {}, "its first task has an offer"
    box.queue.grant([request("bob-1", 1, ticket="bob-1")], box.now)
    assert box.victims(SETTLE_SECONDS - 0.1) == {}
    assert list(box.victims(0.2)) == ["ann-1"]


def test_group_evicts_only_when_its_other_nodes_are_ready():
    box = Box()
    box.run("ann-1", preemptible=True)
    box.wait("bob-1", summary={"size": 2})
    assert box.victims(HOUR) == {}
    box.wait("bob-1", summary={"size": 2, "may_preempt": True})
    assert list(box.victims()) == ["ann-1"]


def test_group_yields_whole_and_spares_others():
    box = Box(3)
    box.run("ann-g.0", preemptible=True, group="ann-g")
    box.run("ann-g.1", preemptible=True, group="ann-g")
    box.run("ann-single", preemptible=True)
    box.wait("bob-1", 2)
    assert sorted(box.victims()) == ["ann-g.0", "ann-g.1"]


@pytest.mark.parametrize("terms", [{"worker": "web"}, {"group": "ann-g"}])
def test_workers_and_groups_yield_by_no_setting(terms):
    box = Box(guaranteed_gpus=1, max_idle_s=HOUR)
    box.run("ann-1", **terms)
    box.hear(("ann", HOUR))
    box.measure(0)
    box.wait("bob-1")
    assert box.victims(2 * HOUR) == {}


def test_job_is_not_evicted_before_its_keeper_has_arrived():
    box = Box()
    box.run("ann-1", preemptible=True, has_keeper=False, handover="secret", job="1")
    box.wait("bob-1")
    assert box.victims() == {}
    box.ledger.adopt(box.ledger.get("ann-1"), 3)
    assert list(box.victims(0)) == ["ann-1"]


@pytest.mark.parametrize(("grace_s", "gets_s"), [(0, 5), (45, 45), (48 * HOUR, 300)])
def test_victim_gets_its_grace_but_at_most_five_minutes(grace_s, gets_s):
    box = Box()
    box.run("ann-1", preemptible=True, grace_s=grace_s)
    box.wait("bob-1")
    box.victims()
    (victim,) = box.evict()
    assert victim.limit_at == box.now + gets_s


def test_drain_leaves_the_whole_grace_and_a_cancellation_ends_an_eviction():
    box = Box()
    box.run("ann-1", grace_s=HOUR)
    evicted = box.ledger.cancel(box.ledger.get("ann-1"), box.now, "was evicted", EvictionRule.DRAIN)
    assert (evicted.limit_at, evicted.eviction) == (box.now + HOUR, "lose")
    assert Claim.from_plain(evicted.to_plain()) == evicted
    assert box.ledger.cancel(evicted, box.now).eviction == ""


def test_only_jobs_beyond_the_guarantee_yield_and_only_to_users_within_it():
    box = Box(4, guaranteed_gpus=2)
    for number in range(4):
        box.run(f"ann-{number}")
    assert [box.describe(f"ann-{number}")["yields"] for number in range(4)] == [None, None, "guarantee", "guarantee"]
    for waiter, gpus, elsewhere, expected in (
        ("bob-1", 1, 0, ["ann-3"]),
        ("bob-1", 2, 0, ["ann-2", "ann-3"]),
        ("bob-1", 1, 1, ["ann-3"]),
        ("bob-1", 2, 1, []),
        ("bob-1", 3, 0, []),
    ):
        box.wait(waiter, gpus, elsewhere=elsewhere)
        assert sorted(box.victims()) == expected


def test_job_that_only_reaches_beyond_the_guarantee_is_protected():
    box = Box(4, guaranteed_gpus=2)
    box.run("ann-1")
    box.run("ann-2", 3)
    box.wait("bob-1")
    assert box.victims() == {}


def test_shares_count_as_fractions():
    box = Box(2, guaranteed_gpus=1)
    for number in range(8):
        box.run(f"ann-{number}", 0.25)
    assert [bool(box.describe(f"ann-{number}")["yields"]) for number in range(8)] == [False] * 4 + [True] * 4
    box.wait("bob-1", 0.5)
    victims = [box.ledger.get(name) for name in box.victims()]
    assert len(victims) == 2
    assert victims[0].gpus == victims[1].gpus


@pytest.mark.parametrize(
    ("age", "state", "yields"),
    [(HOUR, NodeState.ALIVE, True), (1, NodeState.ALIVE, False), (HOUR, NodeState.SUSPECT, False)],
)
def test_older_claims_on_living_nodes_count(age, state, yields):
    box = Box(guaranteed_gpus=1)
    box.run("ann-1")
    box.hear(("ann", age), state=state)
    box.wait("bob-1")
    assert bool(box.victims()) == yields


@pytest.mark.parametrize(("node", "yields"), [("a", True), ("z", False)])
def test_of_two_claims_of_the_same_moment_only_one_is_older(node, yields):
    box = Box(guaranteed_gpus=1)
    box.run("ann-1")
    box.hear(("ann", 10), node=node)
    assert bool(box.describe("ann-1")["yields"]) == yields


def test_preemptible_and_idle_claims_expose_no_younger_job():
    box = Box(3, guaranteed_gpus=1, max_idle_s=HOUR)
    box.run("ann-meek", preemptible=True)
    box.run("ann-idle")
    box.run("ann-young")
    box.measure(0, gpu=box.ledger.get("ann-idle").gpus[0])
    box.victims(HOUR)
    assert box.describe("ann-young")["yields"] is None
    assert len(box.queue.preemption.seniors) == 1


def test_waiter_cannot_hide_claims_that_the_node_knows_of():
    box = Box(guaranteed_gpus=1)
    box.run("ann-1")
    box.hear(("ann", HOUR), ("bob", HOUR))
    box.wait("bob-1", elsewhere=0)
    assert box.victims() == {}


@pytest.mark.parametrize(
    ("settings", "gpus", "explanation"),
    [
        ({}, 1, ""),
        ({"guaranteed_gpus": 1}, 1, ""),
        ({"guaranteed_gpus": 1}, 2, "no job yields to it, because its user would exceed the guarantee of 1 GPU"),
        (
            {"guaranteed_gpus": 2},
            1,
            "too few running jobs are beyond the guarantee of 2 GPUs, and groups and workers never are",
        ),
    ],
)
def test_waiter_is_told_why_the_guarantee_makes_no_room(settings, gpus, explanation):
    box = Box(2, **settings)
    box.run("ann-1")
    box.run("ann-2")
    assert box.wait("bob-1", gpus).no_eviction == explanation


@pytest.mark.parametrize("bob_holds", [0, 1, 5])
@pytest.mark.parametrize("has_keeper", [True, False])
def test_gpu_of_an_idle_victim_does_not_return_to_its_user(bob_holds, has_keeper):
    box = Box(max_idle_s=HOUR)
    box.run("ann-1", has_keeper=has_keeper)
    box.measure(0)
    box.wait("ann-2")
    box.wait("bob-1", elsewhere=bob_holds)
    box.wait("cy-1", preemptible=True)
    assert box.victims(2 * HOUR) == {"ann-1": EvictionRule.IDLE}
    box.evict()
    box.ledger.release("ann-1")
    box.victims(0)
    box.victims(SETTLE_SECONDS)
    statuses = [box.wait("bob-1", elsewhere=bob_holds), box.wait("ann-2"), box.wait("cy-1", preemptible=True)]
    assert [(status.ahead, status.grantable) for status in statuses] == [(0, 1), (1, 0), (2, 0)]
    box.victims(GO_LAST_SECONDS)
    assert not box.queue.preemption.goes_last("ann")


@pytest.mark.parametrize("seed", range(40))
def test_idle_gpu_goes_to_the_other_user_who_holds_least_in_any_order_of_arrival(seed):
    chance = random.Random(seed)
    names = ["ann-2", "ann-3", *chance.sample(["bob-1", "cy-1", "dora-1"], chance.randint(1, 3))]
    held = dict(zip(("ann", "bob", "cy", "dora"), chance.sample(range(8), 4), strict=True))
    waiters = {name: held[name.partition("-")[0]] for name in chance.sample(names, len(names))}
    box = Box(max_idle_s=HOUR)
    box.run("ann-1", has_keeper=chance.random() < 0.5)
    box.measure(0)
    for name, elsewhere in waiters.items():
        box.wait(name, elsewhere=elsewhere)
        box.victims(chance.uniform(0, 60))

    assert box.victims(2 * HOUR) == {"ann-1": EvictionRule.IDLE}
    box.evict()
    box.ledger.release("ann-1")
    box.victims(0)
    offered = [name for name, elsewhere in waiters.items() if box.wait(name, elsewhere=elsewhere).grantable]
    assert offered == [min((name for name in waiters if not name.startswith("ann")), key=waiters.get)]


def test_guarantee_serves_no_request_without_gpus_and_takes_no_claim_by_hand():
    box = Box(3, guaranteed_gpus=1)
    box.run("ann-1")
    box.run("ann-2", cpus=7)
    box.run("ann-hand", has_keeper=False)
    box.wait("bob-1", 0, cpus=4)
    assert box.victims() == {}
    assert box.describe("ann-hand")["yields"] is None


def test_idle_job_yields_to_another_user_and_is_lost():
    box = Box(max_idle_s=HOUR)
    box.run("ann-1")
    box.measure(0, used_mb=9000)
    box.wait("ann-2", elsewhere=9, summary={"reserves": 0})
    box.victims(HOUR / 2 - 1)
    assert box.describe("ann-1")["yields_in_s"] is None
    box.victims(2)
    assert box.describe("ann-1") == {"yields": None, "yields_in_s": HOUR / 2 - 1}
    box.wait("ann-2", elsewhere=9)
    assert box.victims(HOUR) == {}
    box.wait("bob-1")
    assert box.victims() == {"ann-1": EvictionRule.IDLE}
    assert box.evict()[0].eviction == "lose"


@pytest.mark.parametrize("other_gpu", [1, None])
def test_job_is_idle_only_if_all_its_gpus_are_measured_at_zero(other_gpu):
    box = Box(2, max_idle_s=HOUR)
    box.run("ann-1", 2)
    box.measure(0)
    box.measure(other_gpu, gpu=1)
    box.wait("bob-1")
    assert box.victims(2 * HOUR) == {}
    box.measure(0, gpu=1)
    assert box.victims(HOUR - 1) == {}
    assert list(box.victims(1)) == ["ann-1"]


@pytest.mark.parametrize(
    ("use", "yields"),
    [({}, True), ({"used_mb": 9000}, False), ({"used_mb": None}, False), ({"processes": (GpuUser(1, 10),)}, False)],
)
def test_idle_claim_by_hand_yields_only_if_nothing_is_on_its_gpu(use, yields):
    box = Box(max_idle_s=HOUR)
    box.run("ann-1", has_keeper=False)
    box.measure(0, **use)
    box.wait("bob-1")
    assert bool(box.victims(HOUR)) == yields

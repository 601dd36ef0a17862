import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st
from shoal.agent.node.claims.accounting import CapacitySettings, NodeMeasurement, ResourceAccounting
from shoal.agent.node.claims.claim import TENTATIVE_CLAIM_SECONDS, Claim, ClaimConflict, ClaimDenied, ClaimRequest
from shoal.agent.node.claims.ledger import ClaimLedger
from shoal.agent.node.gpus import GpuDevice, expand_gpu_groups
from shoal.capabilities import NodeCapabilities, parse_requirement
from shoal.capabilities.values.devices import DeviceGroup
from shoal.placement import Demand
from shoal.placement.resources.stock import Pool, Stock
from shoal.placement.resources.usage import MAX_CLAIMS

BASE = ClaimRequest(claim_id="a", holder="n1", uid=1000, ttl=60.0)


def asked(claim_id="a", memory_mb=0, any_gpus=0, gpus=(), **fields):
    demand = Demand(memory_mb=memory_mb, gpu_milli=1000 * (any_gpus or len(gpus)), named_gpus=gpus)
    return attrs.evolve(BASE, claim_id=claim_id, **{"demand": demand, **fields})


def gpus(count):
    return expand_gpu_groups([DeviceGroup(kind="gpu", count=count)])


class BookedLedger(ClaimLedger):
    def grant(self, request, devices, now):
        accounting = ResourceAccounting(CapacitySettings())
        record = NodeCapabilities({}, [device.group for device in devices])
        accounting.update(self if devices else ClaimLedger(), NodeMeasurement(record, None, devices))
        return super().grant([request], accounting.stock, accounting.measurement, now)[0]

    def expire(self, now):
        return tuple(self.release(claim.claim_id) for claim in iter(lambda: self.first_due_claim(now), None))

    @property
    def gpus(self):
        return {index for claim in self for index in claim.gpus}


@pytest.fixture
def ledger():
    return BookedLedger()


def test_ledger_accounts_for_a_new_resource_kind_defined_by_a_demand_subclass(ledger):
    class WithDisk(Demand):
        sums = (("disk", 7),)

    request, node = asked(demand=WithDisk()), NodeMeasurement(NodeCapabilities())
    (claim,) = ClaimLedger.grant(ledger, [request], Stock({"disk": Pool(10)}), node, 0.0)
    accounting = ResourceAccounting(CapacitySettings())
    accounting.update(ClaimLedger([Claim.from_plain(claim.to_plain())]), node)
    assert (accounting.usage.claimed, ledger.find_existing_claim(request)) == ((("disk", 7),), claim)


def test_granted_resources_stay_reserved_until_expiry_or_release(ledger):
    first = ledger.grant(asked("a", memory_mb=1000, any_gpus=1), gpus(2), 0.0)
    second = ledger.grant(asked("b", memory_mb=500, gpus=(1,)), gpus(2), 10.0)
    assert (first.gpus, second.gpus, ledger.claimed_mb, ledger.gpus) == ((0,), (1,), 1500, {0, 1})
    assert second.fence > first.fence
    assert [claim.claim_id for claim in ledger] == ["a", "b"]
    assert ledger.next_action_at == 60.0
    assert ledger.expire(59.9) == ()
    assert ledger.expire(60.0) == (first,)
    assert (ledger.claimed_mb, ledger.gpus) == (500, {1})
    assert ledger.release("b") == second
    assert ledger.release("b") is None
    assert (len(ledger), ledger.next_action_at) == (0, float("inf"))


@pytest.mark.parametrize(
    ("wanted", "why"),
    [
        ({"gpus": (0,)}, "GPU 0 is held by another claim"),
        ({"gpus": (2,)}, "there is no GPU 2: the node has 2"),
        ({"any_gpus": 2}, "not enough GPUs: 2 requested, 1 of 2 free"),
    ],
)
def test_claim_is_denied_if_its_gpus_are_already_held_or_do_not_exist(ledger, wanted, why):
    ledger.grant(asked("a", gpus=(0,)), gpus(2), 0.0)
    with pytest.raises(ClaimDenied, match=why):
        ledger.grant(asked("b", **wanted), gpus(2), 0.0)
    assert len(ledger) == 1


def cards(**vram_mb):
    groups = {name: DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=mb) for name, mb in vram_mb.items()}
    return [GpuDevice(index, group, f"GPU-{name}") for index, (name, group) in enumerate(groups.items())]


MIXED = cards(a=81920, b=15360, c=24576)


@pytest.mark.parametrize(
    ("requirement", "count", "taken"),
    [("", 1, (1,)), ("gpu[vram_mb>=20GiB]", 1, (2,)), ("gpu[vram_mb>=20GiB], zone=a", 2, (0, 2)), ("", 3, (0, 1, 2))],
)
def test_the_smallest_gpus_that_suit_the_requirement_are_taken(ledger, requirement, count, taken):
    claim = ledger.grant(asked(any_gpus=count, requirement=parse_requirement(requirement)), MIXED, 0.0)
    assert claim.gpus == taken
    assert claim.uuids == tuple("GPU-" + "abc"[index] for index in taken)


def test_gpus_that_do_not_suit_are_not_taken(ledger):
    with pytest.raises(ClaimDenied, match="not enough GPUs: 2 requested, 1 of 1 suitable free"):
        ledger.grant(asked(any_gpus=2, requirement=parse_requirement("gpu[vram_mb>=40GiB]")), MIXED, 0.0)


def test_claimed_gpu_is_tracked_by_uuid_after_its_index_changes(ledger):
    claim = ledger.grant(asked("a", gpus=("GPU-b",)), MIXED, 0.0)
    assert (
        ledger.find_existing_claim(asked("a", gpus=("GPU-b",)))
        == ledger.find_existing_claim(asked("a", gpus=(1,)))
        == claim
    )
    # GPU 0 failed, and the agent was restarted, so the other GPUs have new indexes.
    after = cards(b=15360, c=24576)
    for same in (0, "GPU-b"):
        with pytest.raises(ClaimDenied, match="GPU 0 is held"):
            ledger.grant(asked("b", gpus=(same,)), after, 0.0)
    assert ledger.grant(asked("b", any_gpus=1), after, 0.0).uuids == ("GPU-c",)
    with pytest.raises(ClaimDenied, match="named twice"):
        ledger.grant(asked("c", gpus=(0, "GPU-a")), MIXED, 0.0)


def test_gpu_can_be_requested_by_an_unambiguous_uuid_prefix(ledger):
    machine = cards(**{"0123abcd-1111": 24576, "0123abcd-3333": 24576, "0123abce-2222": 24576})
    request = asked("a", gpus=("GPU-0123abce",))
    claim = ledger.grant(request, machine, 0.0)
    assert (claim.uuids, ledger.find_existing_claim(request)) == (("GPU-0123abce-2222",), claim)
    with pytest.raises(ClaimDenied, match="there is no GPU"):  # two cards begin so
        ledger.grant(asked("b", gpus=("GPU-0123abcd",)), machine, 0.0)
    assert ledger.grant(asked("b", gpus=("GPU-0123abcd-3",)), machine, 0.0).gpus == (1,)
    with pytest.raises(ClaimDenied, match="there is no GPU"):
        ledger.grant(asked("c", gpus=("GPU-0",)), machine[:1], 0.0)


def test_reused_claim_id_returns_the_same_claim_or_conflicts_if_the_request_differs(ledger):
    claim = ledger.grant(asked("a", memory_mb=100, any_gpus=1), gpus(2), 0.0)
    assert ledger.find_existing_claim(asked("a", memory_mb=100, any_gpus=1)) == claim
    assert ledger.find_existing_claim(asked("b")) is None
    for other in (
        {"memory_mb": 200, "any_gpus": 1},
        {"memory_mb": 100, "any_gpus": 2},
        {"memory_mb": 100, "gpus": (1,)},
        {"memory_mb": 100, "any_gpus": 1, "uid": 7},
        {"memory_mb": 100, "any_gpus": 1, "holder": "n2"},
    ):
        with pytest.raises(ClaimConflict):
            ledger.find_existing_claim(asked("a", **other))


def test_provisional_hold_gets_its_full_ttl_only_at_the_first_renewal(ledger):
    held = ledger.grant(asked("a", hold=True, ttl=600.0), (), 0.0)
    assert (held.is_held, held.expires_at) == (True, TENTATIVE_CLAIM_SECONDS)
    lease = ledger.renew("a", None, 5.0)
    assert (lease.is_held, lease.expires_at, lease.fence) == (False, 605.0, held.fence)
    assert ledger.renew("a", 30.0, 10.0).expires_at == 40.0
    ledger.expire(40.0)
    assert ledger.renew("a", None, 40.0) is None


def test_renewal_without_a_ttl_is_capped_but_never_shortens_the_claim(ledger):
    ledger.grant(asked("a", ttl=600.0), (), 0.0)
    assert ledger.renew("a", None, 10.0, max_ttl=100.0).expires_at == 600.0
    assert ledger.renew("a", None, 550.0, max_ttl=100.0).expires_at == 650.0
    assert ledger.renew("a", None, 560.0).expires_at == 1160.0


def test_a_user_of_several_nodes_cannot_fill_the_ledger(ledger):
    """One user with accounts on two nodes once filled the ledger of a third node."""
    for node in range(5):
        for number in range(MAX_CLAIMS >> (node + 1)):
            ledger.grant(asked(f"a{node}-{number}", holder=f"n{node}"), (), 0.0)
        with pytest.raises(ClaimDenied, match=f"the remaining {MAX_CLAIMS >> (node + 1)} are left for other users"):
            ledger.grant(asked("more", holder=f"n{node}"), (), 0.0)
    ledger.grant(asked("b", uid=1001), (), 0.0)


def test_claim_is_denied_while_the_ledger_is_at_its_size_limit(ledger):
    for number in range(MAX_CLAIMS):
        ledger.grant(asked(f"a{number}", uid=number), (), 0.0)
    with pytest.raises(ClaimDenied, match="which is the limit"):
        ledger.grant(asked("last", uid=-1), (), 0.0)
    ledger.release("a0")
    ledger.grant(asked("again", uid=0), (), 0.0)


def test_roll_back_undoes_a_grant_or_a_renewal(ledger):
    claim = ledger.grant(asked("a", gpus=(0,)), gpus(1), 0.0)
    ledger.roll_back(claim, None)
    assert (len(ledger), ledger.gpus) == (0, set())
    claim = ledger.grant(asked("a"), gpus(1), 0.0)
    renewed = ledger.renew("a", 500.0, 1.0)
    ledger.roll_back(renewed, claim)
    assert ledger.get("a") == claim


def test_rolling_back_a_released_grant_leaves_a_later_claim_with_the_same_id(ledger):
    first = ledger.grant(asked("a"), (), 0.0)
    ledger.release("a")
    second = ledger.grant(asked("a"), (), 0.0)
    assert (ledger.is_active(first), ledger.is_active(second)) == (False, True)
    assert not ledger.roll_back(first, None)
    assert ledger.get("a") == second


STEPS = st.lists(
    st.tuples(
        st.sampled_from(("grant", "renew", "release", "expire")),
        st.sampled_from("abcd"),
        st.integers(0, 3),
        st.lists(st.integers(0, 3), max_size=2),
    ),
    max_size=30,
)


@given(STEPS)
def test_random_operations_never_grant_a_gpu_twice_or_reuse_a_fencing_token(steps):
    ledger, now, fences = BookedLedger(), 0.0, [0]
    for what, claim_id, any_gpus, named in steps:
        now += 7.0
        ledger.expire(now)
        if what == "grant" and ledger.get(claim_id) is None:
            try:
                claim = ledger.grant(
                    asked(claim_id, any_gpus=0 if named else any_gpus, gpus=tuple(named), ttl=20.0), gpus(4), now
                )
            except ClaimDenied:
                continue
            assert claim.fence > fences[-1]
            fences.append(claim.fence)
        elif what == "renew":
            ledger.renew(claim_id, None, now)
        elif what == "release":
            ledger.release(claim_id)
        held = [index for claim in ledger for index in claim.gpus]
        assert len(held) == len(set(held))
        assert all(claim.expires_at > now for claim in ledger)
    again = BookedLedger(list(ledger), ledger.fence)
    assert (again.gpus, again.fence) == (ledger.gpus, ledger.fence)

"""When renewals are sent, and which of them share a call. The node is played, in virtual time."""

from itertools import pairwise
from random import Random
from types import SimpleNamespace

import pytest
import trio
from shoal.agent import __version__
from shoal.agent.callers.caller import Caller, Level
from shoal.agent.errors import TryAgain
from shoal.agent.reserving.coordinator import ClaimCoordinator
from shoal.agent.reserving.node_renewals import MAX_RENEWALS_PER_CALL
from shoal.agent.reserving.renewer import ClaimRenewer
from structlog.testing import capture_logs


class Holder:
    """An agent whose claims are on the node `box`. `calls`: the time, name and claim ids of each call to that node."""

    def __init__(self, nursery):
        self.box = SimpleNamespace(version=__version__, gpu_owners=())
        self.delay, self.error, self.calls, self.rows, self.lost, self.told = 0.0, None, [], {}, {}, {}
        claims = SimpleNamespace(announcer=SimpleNamespace(report_lost_claim_once=lambda *_: None))
        agent = SimpleNamespace(node_id="box", record_of=lambda _: self.box, claims=claims)
        self.coordinator, self._nursery = ClaimCoordinator(agent, self._answer, nursery.start_soon), nursery

    async def _answer(self, call, arguments, _caller):
        asked = [each["args"] for each in arguments["renewals"]] if call == "renew_many" else [arguments]
        self.calls.append((trio.current_time(), call, [each["claim_id"] for each in asked]))
        rows, error = [dict(self.rows[each["claim_id"]]) for each in asked], self.error
        await trio.sleep(self.delay)
        if error:
            raise error
        return {"common": {}, "rows": rows} if call == "renew_many" else rows[0]

    def keep(self, claim_id, ttl=60, *, uid=0, handover="", is_granted=True):
        self.rows[claim_id] = claim = {"claim_id": claim_id, "node_id": "box", "fence": 1, "expires_s": ttl}
        renewer = ClaimRenewer(self.coordinator, Caller(uid, frozenset(), Level.WRITE), [dict(claim)], handover)

        async def run():
            if is_granted:
                renewer.record_granted_leases(trio.current_time())
            else:
                assert await renewer.renew_once() is None
            with renewer.keep_renewing():
                self.lost[claim_id] = await renewer.wait_for_loss(
                    lambda: self.told.update({claim_id: renewer.status()})
                )

        self._nursery.start_soon(run)

    def times_of(self, claim_id):
        return [at for at, _, ids in self.calls if claim_id in ids]


@pytest.fixture
def holder(nursery):
    return Holder(nursery)


@pytest.mark.parametrize("seed", range(3))
async def test_claims_with_different_ttls_are_renewed_in_batches_and_on_time(holder, autojump_clock, seed):
    chance, expected = Random(seed), {}
    for number in range(150):
        await trio.sleep(chance.random() / 5)
        ttl, handover = chance.choice([6, 30, 60, 3600]), chance.choice(["", "", "secret"])
        holder.keep(f"c{number}", ttl, uid=number % 5, handover=handover)
        expected[f"c{number}"] = trio.current_time(), min(ttl / 3, 5 if handover else 20)
    await trio.sleep(60)
    for claim_id, (began, pause) in expected.items():
        *pauses, last = (b - a for a, b in pairwise([began, *holder.times_of(claim_id), trio.current_time()]))
        assert 0.749 * pause < min(pauses) <= max(*pauses, last) < 1.001 * pause
    assert not holder.lost
    assert sum(len(ids) for *_, ids in holder.calls) > 10 * len(holder.calls)


async def test_all_512_short_leases_are_renewed_in_time_on_a_slow_node(holder, autojump_clock):
    holder.delay, owners = 0.4, holder.coordinator.node_client
    for number in range(512):
        holder.keep(f"c{number}", 5)
    await trio.sleep(20)
    assert (holder.lost, owners.node_overloaded_until, owners.overloaded_until < 0) == ({}, {}, True)
    assert max(len(ids) for *_, ids in holder.calls) == MAX_RENEWALS_PER_CALL


async def test_many_single_renewals_mark_only_their_node_as_overloaded(holder, autojump_clock, monkeypatch):
    monkeypatch.setattr("shoal.agent.reserving.node_renewals._can_renew_in_batch", lambda *_: False)
    holder.delay, owners = 0.4, holder.coordinator.node_client
    for number in range(40):
        holder.keep(f"c{number}")
    await trio.sleep(25)
    assert [(call, len(ids)) for _, call, ids in holder.calls] == [("renew", 1)] * 40
    assert (list(owners.node_overloaded_until), owners.overloaded_until < 0) == (["box"], True)
    monkeypatch.undo()
    await trio.sleep(20)
    assert [(call, len(ids)) for _, call, ids in holder.calls[40:]] == [("renew_many", 40)]


async def test_stale_renewal_response_does_not_overwrite_a_newer_cancellation(holder, autojump_clock):
    holder.delay = 2
    holder.keep("a")
    await trio.sleep(20.5)
    holder.rows["a"] |= {"cancelled": True, "expires_s": 10, "limit_s": 10}
    holder.delay = 0
    holder.coordinator.signals.notify_listeners("a", "box")
    await trio.sleep(2)
    assert holder.times_of("a") == [20, 20.5]
    assert holder.told["a"] == {"renewed_s": 10, "limit_s": 10, "cancelled": True}


async def test_first_renewals_of_a_burst_of_adopted_claims_are_batched(holder, autojump_clock):
    holder.delay = 0.1
    for number in range(200):
        holder.keep(f"c{number}", is_granted=False)
        await trio.sleep(0.005)
    await trio.sleep(0.2)
    assert holder.calls[0] == (0, "renew_many", ["c0"])
    assert len(holder.calls) <= 12
    assert sum(len(ids) for *_, ids in holder.calls) == 200


async def test_first_renewal_is_not_batched_if_another_agent_may_own_the_gpu(holder, autojump_clock):
    holder.box.gpu_owners = ("service",)
    for claim_id in "ab":
        holder.keep(claim_id, is_granted=False)
    await trio.sleep(21)
    assert [call for _, call, _ in holder.calls] == ["renew", "renew", "renew_many"]


async def test_refusal_or_changed_fencing_token_in_a_batch_loses_only_the_affected_claim(holder, autojump_clock):
    for claim_id in "abc":
        holder.keep(claim_id)
    holder.rows["a"], holder.rows["b"]["fence"] = {"refused": "it has expired"}, 2
    await trio.sleep(100)
    reasons = {claim_id: loss.reason for claim_id, loss in holder.lost.items()}
    assert reasons == {"a": "it has expired", "b": "the claim 'b' has ended, and its id was used again"}


@pytest.mark.parametrize("error", [TryAgain("no answer"), KeyError("a bug")], ids=repr)
async def test_renewal_errors_lose_a_claim_only_after_its_lease_expires(holder, autojump_clock, error):
    holder.error = error
    holder.keep("short", 3)
    holder.keep("long", 9)
    with capture_logs():
        await trio.sleep(2.99)
        assert not holder.lost
        await trio.sleep(5)
    holder.error = None
    await trio.sleep(30)
    assert list(holder.lost) == ["short"]

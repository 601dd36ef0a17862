"""A runtime with many claims: their renewals must not overload a node, and placement must know its limit of claims."""

import contextlib
import math
import os
import time

import attrs
import pytest
import trio
from shoal.agent.errors import Busy
from shoal.agent.node.claims.claim import ClaimRequest
from shoal.agent.reserving import call_queue, node_renewals
from shoal.placement import Demand
from shoal.placement.resources.usage import MAX_CLAIMS


@pytest.fixture
def gate(monkeypatch):
    """Makes each renewing call on a node wait for a token of the returned semaphore. `asked` gets the claims' ids."""

    def gate(books, asked):
        renew_all, tokens = books.renew_all, trio.Semaphore(0)

        async def waiting(renewals):
            asked.extend(renewal.claim_id for renewal in renewals)
            await tokens.acquire()
            return await renew_all(renewals)

        monkeypatch.setattr(books, "renew_all", waiting)
        return tokens

    return gate


@pytest.fixture
def single_renewals(monkeypatch):
    """Makes agents renew each claim in a call of its own, as they do at first beside another agent on the machine."""
    monkeypatch.setattr(node_renewals, "_can_renew_in_batch", lambda *_: False)
    monkeypatch.setattr(node_renewals, "_FIRST_RENEWAL_DELAY_SECONDS", 0)


@pytest.mark.usefixtures("single_renewals")
async def test_concurrent_renewals_are_limited_and_a_cancellation_overtakes_the_queued_renewals(open_lab, gate):
    async with open_lab(desk=0, box=0) as lab, contextlib.AsyncExitStack() as stack:
        desk, asked, ids = lab["desk"], [], [f"a{number}" for number in range(3 * call_queue.MAX_CONCURRENT_CALLS)]
        claims = [
            (await lab.call("desk", "claim", claim_id=claim_id, node="box", cpus=0.01, time_s=900, grace_s=60))
            for claim_id in ids
        ]
        tokens = gate(lab.books("box"), asked)

        async def keep(claim):
            await stack.enter_async_context(desk.keep([claim]))

        async with trio.open_nursery() as nursery:
            for claim in claims:
                nursery.start_soon(keep, claim)
            await lab.until(lambda: len(asked) >= call_queue.MAX_CONCURRENT_CALLS)
            await trio.sleep(0.1)
            assert len(asked) == call_queue.MAX_CONCURRENT_CALLS
            queue, last = (
                desk._agent.api.coordinator.node_client.node_call_queue(claims[0]["node_id"]),
                max(set(ids) - set(asked)),
            )
            waiting = len(queue._waiting)
            books = lab.books("box")
            await books.cancel(books.ledger.put(attrs.evolve(books.ledger.get(last), is_graceful=True)))
            await lab.until(lambda: len(queue._waiting) > waiting)
            tokens.release()
            await lab.until(lambda: len(asked) > call_queue.MAX_CONCURRENT_CALLS)
            assert asked[call_queue.MAX_CONCURRENT_CALLS] == last
            for _ in range(2 * len(ids)):
                tokens.release()
        await stack.aclose()
        await lab.until_empty()


async def test_call_queue_runs_the_earliest_deadline_first_and_skips_abandoned_calls():
    queue = call_queue.NodeCallQueue()
    blocks = [contextlib.ExitStack() for _ in range(call_queue.MAX_CONCURRENT_CALLS + 3)]
    deadlines = [*[99] * call_queue.MAX_CONCURRENT_CALLS, 60, 1, 5]
    *running, late, _, soon = (
        block.enter_context(queue.enqueue(at)) for block, at in zip(blocks, deadlines, strict=True)
    )
    blocks[-2].close()
    assert [turn.is_set() for turn in (running[-1], soon, late)] == [True, False, False]
    blocks[0].close()
    assert (soon.is_set(), late.is_set()) == (True, False)
    blocks[-1].close()
    assert late.is_set()


async def starts_of(queue, count, seconds, **terms):
    """Makes requests at once, each of which runs for `seconds`. Returns their waits, and None for a refusal."""
    waits = []

    async def request():
        try:
            async with queue.acquire_slot(**terms) as waited:
                waits.append(waited)
                await trio.sleep(seconds)
        except Busy:
            waits.append(None)

    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(request)
    return waits


@pytest.mark.parametrize(("seconds", "wait"), [(0.25, 0.25), (600, 1.0)], ids=["quick", "at a silent node"])
async def test_new_requests_start_a_few_at_a_time(autojump_clock, seconds, wait):
    few = call_queue.MAX_CONCURRENT_REQUESTS
    waits = await starts_of(call_queue.UserRequestQueue(lambda: -math.inf), 3 * few, seconds)
    assert waits == [0] * few + [wait] * few + [2 * wait] * few


async def test_during_a_long_overload_new_requests_are_refused_unless_they_wait(autojump_clock):
    queue = call_queue.UserRequestQueue(lambda: 100.0)
    assert await starts_of(queue, 3, 0) == [None] * 3
    await starts_of(queue, 1, 0, waits=True)
    assert trio.current_time() == 100


@pytest.mark.usefixtures("single_renewals")
@pytest.mark.parametrize("call", ["claim", "reserve"])
async def test_new_requests_for_a_node_wait_while_its_renewals_are_behind(open_lab, gate, monkeypatch, call):
    monkeypatch.setattr(call_queue, "MAX_CONCURRENT_CALLS", 1)
    monkeypatch.setattr(node_renewals, "_AGENT_BEHIND_SECONDS", 1000)
    monkeypatch.setattr(node_renewals, "_OVERLOAD_PAUSE_SECONDS", 1000)
    async with open_lab(desk=0, box=1, idle=0) as lab:
        claims = [await lab["desk"].claim(claim_id, node="box", cpus=1) for claim_id in "ab"]
        tokens = gate(lab.books("box"), asked := [])

        async def answer_late():
            await lab.until(lambda: asked)
            await trio.sleep(0.6)
            for _ in claims:
                tokens.release()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(answer_late)
            async with lab["desk"].keep(claims):
                with trio.move_on_after(0.3):
                    await lab.call("desk", call, claim_id="paused", node="box", cpus=1)
                await lab.call("desk", call, claim_id="named", node="idle", cpus=1)
                if call == "reserve":
                    refused = await lab.call("desk", call, claim_id="only-there", gpus=1)
                    assert "box: the node is overloaded" in refused["reason"]
                assert lab.held() == {"box": ["a", "b"], "idle": ["named"]}


async def test_all_new_requests_wait_while_the_agents_own_renewals_are_behind(open_lab, monkeypatch):
    monkeypatch.setattr(node_renewals, "_OVERLOAD_PAUSE_SECONDS", 1000)
    async with open_lab(desk=0, box=0) as lab, lab["desk"].reserve(node="box", cpus=1, ttl_s=6):
        await trio.sleep(0.05)
        time.sleep(2.6)  # noqa: ASYNC251 - the event loop stalls past the next renewal
        await trio.sleep(0.05)
        with trio.move_on_after(0.3):
            await lab.call("desk", "reserve", claim_id="paused", node="desk", cpus=1)
        assert list(lab.held()) == ["box"]


async def test_keep_renews_all_claims_when_the_response_needs_several_messages(open_lab):
    async with open_lab(desk=0, box=0) as lab:
        ids = [str(number).rjust(128, "0") for number in range(node_renewals.MAX_RENEWALS_PER_CALL)]
        claims = [await lab["desk"].claim(each, node="box", cpus=0.01, note=2 * each) for each in ids]
        before = [claim.expires_at for claim in lab.books("box").ledger]
        async with lab["desk"].keep(claims):
            assert all(claim.expires_at > at for claim, at in zip(lab.books("box").ledger, before, strict=True))


async def fill(lab, node, holder, count=MAX_CLAIMS // 2):
    """Gives this user of the node `holder` claims on `node`, and waits until all nodes know."""
    asked = {"holder": lab[holder].view.here, "uid": os.geteuid(), "ttl": 600.0, "demand": Demand(cpus_milli=1)}
    await lab.books(node).grant_claims([ClaimRequest(claim_id=f"a{number}", **asked) for number in range(count)])

    def knows(agent):
        usage = agent.view.get(lab[node].view.here).usage
        return usage is not None and usage.claims == count

    await lab.until(lambda: all(map(knows, lab._agents.values())))


async def test_a_node_at_a_users_limit_of_claims_is_skipped_and_the_limit_is_named(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        await fill(lab, "box", "desk")
        assert not lab["desk"].place(gpus=1).ok
        assert "limit is 1024 claims" in str(lab["desk"].explain(gpus=1, task="work"))
        refused = await lab.call("desk", "reserve", claim_id="new", gpus=1)
        assert (refused["verdict"], "free" in refused["reason"]) == ("busy", False)
        assert "box: this user holds 512 claims" in refused["reason"]
        small = await lab.call("desk", "reserve", claim_id="small", cpus=0.01, options={"pick": "pack"})
        assert (small["claims"][0]["name"], small["denied"]) == ("desk", [])
        assert lab["box"].place(gpus=1).ok, "the same uid on another node is another user"


async def test_a_request_can_wait_for_a_node_at_its_limit_of_claims(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        await fill(lab, "box", "desk")

        async def release_one():
            await lab.until(lab.waiting)
            await trio.sleep(1)
            await lab.books("box").release("a0")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(release_one)
            assert (await lab.call("desk", "reserve", claim_id="new", gpus=1, wait_s=30))["ok"]
        assert lab.books("box").outcomes.counts["denied"] < 15


async def test_lease_that_expires_while_its_node_is_unreachable_names_that_node_in_the_reason(open_lab, gate):
    async def slow_release():
        await trio.sleep(0.5)

    async with open_lab(desk=0, box=1) as lab:
        async with lab["desk"].reserve(gpus=1, ttl_s=1) as claim:
            gate(books := lab.books("box"), [])
            books.release = lambda *_: slow_release()
            await claim.lost.wait()
        assert claim.lost_reason.endswith("cannot reach box")


async def test_requests_for_a_node_that_hangs_do_not_delay_those_for_another(open_lab, monkeypatch):
    monkeypatch.setattr(call_queue, "_SLOW_REQUEST_SECONDS", 1000)
    async with open_lab(desk=0, hung=0, box=0) as lab, trio.open_nursery() as nursery:
        asked, resumed, grant = [], trio.Event(), lab.books("hung").grant_claims

        async def hanging(*arguments):
            asked.append(arguments)
            await resumed.wait()
            return await grant(*arguments)

        async def claim(node, claim_id):
            return await lab.call("desk", "claim", claim_id=claim_id, node=node, cpus=0.01)

        monkeypatch.setattr(lab.books("hung"), "grant_claims", hanging)
        for number in range(call_queue.MAX_CONCURRENT_REQUESTS + 4):
            nursery.start_soon(claim, "hung", f"a{number}")
        await lab.until(lambda: len(asked) == call_queue.MAX_CONCURRENT_REQUESTS)
        assert (await claim("box", "other"))["granted"]
        assert len(asked) == call_queue.MAX_CONCURRENT_REQUESTS
        resumed.set()

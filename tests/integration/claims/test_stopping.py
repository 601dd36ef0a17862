"""The grace period of a claim that a block holds: who has one, how long it lasts, and who is told."""

import contextlib

import pytest
import trio
from shoal.agent import NotReserved
from shoal.agent.errors import BadArgument

# Seconds within which a holder must be told. Without a signal, it would hear of a stop at its renewal, after 20 s.
AT_ONCE = 10


@pytest.fixture(autouse=True)
def _quick_refusals(monkeypatch):
    monkeypatch.setattr("shoal.agent.reserving.cancelled_workers.STOP_WAIT_SECONDS", 0.1)


async def told(claim):
    with trio.fail_after(AT_ONCE):
        await claim.lost.wait()


def serving(lab, claim, name="infer"):
    return lab[claim.node].published(name, claim.claim_id, "h:1", claim_id=claim.claim_id)


@contextlib.asynccontextmanager
async def holding(agent, kind, **wanted):
    """Holds the claim `actor` on the GPU of `box`, in one of the ways that a program can."""
    wanted |= {"gpus": 1, "node": "box"}
    async with contextlib.AsyncExitStack() as stack:
        if kind == "reserve":
            yield await stack.enter_async_context(agent.reserve(claim_id="actor", **wanted))
        elif kind == "hold":
            yield await stack.enter_async_context(agent.hold("actor", **wanted))
        elif kind == "keep":
            yield (await stack.enter_async_context(agent.keep(await agent.claim("actor", **wanted))))[0]
        else:
            async with agent.reserve(claim_id="actor", handover="secret", **wanted) as claim:
                (adopted,) = await stack.enter_async_context(agent.keep(claim, handover="secret"))
            yield adopted


@pytest.mark.parametrize(
    ("kind", "holder"),
    [*((kind, node) for kind in ("reserve", "hold", "keep") for node in ("box", "desk")), ("adopt", "box")],
)
async def test_cancelled_worker_is_unlisted_at_once_but_keeps_its_gpu_until_its_block_exits(open_lab, kind, holder):
    async with open_lab(desk=0, box=1) as lab:
        async with holding(lab[holder], kind) as claim:
            with serving(lab, claim):
                assert 20 < await lab[holder].cancel("actor") <= 30
                assert not lab["box"].workers("infer")
                await told(claim)
            assert claim.lost_reason == f"the claim 'actor' was cancelled by {claim['user']}@{holder}"
            assert 15 < claim.grace_left_s <= 30
            assert [row["stopping"] for row in await lab["desk"].claims("box")] == [claim.lost_reason]
            assert not (await lab["desk"].claim("next", node="box", gpus=1)).granted
            assert (await lab["desk"].claim("other", node="box", cpus=1)).granted
        assert lab.held() == {"box": ["other"]}


async def test_a_holder_that_does_not_stop_loses_the_claim_at_the_end_of_its_grace(open_lab):
    async with open_lab(desk=0, box=1) as lab, holding(lab["desk"], "reserve", grace="1s") as claim:
        began = trio.current_time()
        await lab["desk"].cancel("actor")
        await told(claim)
        async with lab["desk"].reserve(gpus=1, wait=AT_ONCE):
            assert trio.current_time() - began >= 1
            assert claim.grace_left_s < 0.1


async def test_second_cancel_does_not_extend_the_grace_period_and_release_ends_it(open_lab):
    async with open_lab(box=1) as lab, holding(lab["box"], "reserve", grace=60) as claim:
        first = await lab["box"].cancel("actor")
        assert 0 < await lab["box"].cancel("actor") < first
        await told(claim)
        assert await lab["box"].release("actor")
        assert lab.held() == {}
        with trio.fail_after(AT_ONCE):
            await lab.until(lambda: claim.grace_left_s == 0)


@pytest.mark.parametrize("kind", ["reserve", "keep", "adopt"])
@pytest.mark.parametrize(("is_worker", "wanted"), [(False, {}), (True, {"grace": 0})])
async def test_without_a_grace_period_a_cancellation_frees_the_claim_at_once(open_lab, kind, is_worker, wanted):
    async with open_lab(box=1) as lab, holding(lab["box"], kind, **wanted) as claim:
        with serving(lab, claim) if is_worker else contextlib.nullcontext():
            assert await lab["box"].cancel("actor") == 0
            assert lab.held() == {}
            await told(claim)
            assert claim.grace_left_s == 0


async def test_a_worker_whose_claim_is_renewed_by_hand_has_no_grace_period(open_lab):
    async with open_lab(box=1) as lab:
        with serving(lab, await lab["box"].claim("actor", gpus=1, grace=60)):
            assert await lab["box"].cancel("actor") == 0
            assert lab.held() == {}


async def test_held_claim_without_graceful_stop_is_lost_at_once_on_cancel(open_lab):
    async with open_lab(box=1) as lab:
        answers, _ = await lab["box"]._begin("claim_held", {"claim_id": "actor", "gpus": 1, "grace_s": 60})
        with lab["box"].published("infer", "actor", "h:1", claim_id="actor"):
            assert await lab["box"].cancel("actor") == 0
        assert "was cancelled by" in (await answers.receive(AT_ONCE))["lost"]
        assert await answers.receive(AT_ONCE) is None


async def test_a_remote_claim_that_is_cancelled_on_its_holders_node_is_lost_at_once(open_lab):
    async with open_lab(desk=0, box=1) as lab, holding(lab["desk"], "reserve") as claim:
        assert await lab["desk"].cancel("actor") == 0
        await told(claim)


async def test_the_claim_of_a_worker_that_exits_at_once_is_free_when_cancel_returns(open_lab, monkeypatch):
    monkeypatch.setattr("shoal.agent.api.calls.cancel._PROMPT_SECONDS", 2)  # the machine may be busy

    async def actor(task_status):
        async with holding(lab["desk"], "reserve") as claim:
            with serving(lab, claim):
                task_status.started()
                await claim.lost.wait()

    async with open_lab(desk=0, box=1) as lab, trio.open_nursery() as nursery:
        await nursery.start(actor)
        assert await lab["desk"].cancel("actor") == 0
        assert (await lab["desk"].claim("actor", node="box", gpus=1)).granted


async def test_cancel_does_not_wait_for_a_worker_when_another_worker_of_its_service_is_still_stopping(
    open_lab, monkeypatch
):
    async with open_lab(box=2) as lab, lab["box"].reserve(gpus=1) as first, lab["box"].reserve(gpus=1) as second:
        with serving(lab, first), serving(lab, second):
            await lab["box"].cancel(first.claim_id)
            monkeypatch.setattr("shoal.agent.api.calls.cancel._PROMPT_SECONDS", 1000)
            assert await lab["box"].cancel(second.claim_id) > 20


@pytest.mark.parametrize("cancelled", ["group", "group.0", "group.1"])
async def test_cancelling_a_group_with_one_worker_gives_all_copies_the_grace_period(open_lab, cancelled):
    async with open_lab(a=1, b=1) as lab:
        async with lab["a"].reserve_group(2, gpus=1, claim_id="group") as claims:
            assert [claim["group"] for claim in claims] == ["group", "group"]
            with serving(lab, claims[0]):
                assert await lab["a"].cancel(cancelled) > 20
                await told(claims[0])
            assert all(claim.grace_left_s > 15 for claim in claims)
            assert lab.held().keys() == {"a", "b"}
        assert lab.held() == {}


async def test_a_cancellation_spares_a_claim_whose_id_only_looks_like_another_copy(open_lab):
    async with open_lab(box=0) as lab, lab["box"].hold("w.0", cpus=1) as one, lab["box"].hold("w.1", cpus=1) as other:
        with serving(lab, one):
            await lab["box"].cancel("w.1")
            await told(other)
            assert [worker.claim_id for worker in lab["box"].workers("infer")] == ["w.0"]


@pytest.mark.parametrize(("first", "second"), [("v3.0", "v3.1"), ("v3.1", "v3.2")])
async def test_a_claim_gets_no_grace_from_a_worker_with_a_similar_id(open_lab, first, second):
    async with open_lab(box=0) as lab, lab["box"].hold(first, cpus=1) as worker, lab["box"].hold(second, cpus=1):
        with serving(lab, worker):
            assert await lab["box"].cancel(second) == 0
            assert lab.held() == {"box": [first]}


async def test_the_claim_of_a_holder_on_a_dead_node_is_released_at_once(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        await lab.call("desk", "claim", claim_id="actor", node="box", gpus=1, graceful=True, grace_s=30)
        await lab.stop("desk")
        await lab.until(lambda: lab["box"].show("desk").state == "dead")
        assert (await lab.call("box", "cancel", claim_id="actor"))["limit_s"] is None
        assert lab.held() == {}


async def test_worker_begins_to_stop_at_the_extended_time_limit(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        began = trio.current_time()
        async with holding(lab["desk"], "reserve", time=2, grace=60) as claim:
            with serving(lab, claim):
                await lab["desk"].extend("actor", 0.5)
                await told(claim)
                assert trio.current_time() - began >= 2.5
                assert not lab["box"].workers("infer")
            assert claim.lost_reason == "the claim 'actor' has reached its time limit"
            assert claim.grace_left_s > 45
            with pytest.raises(BadArgument, match="'actor' has reached its time limit"), serving(lab, claim):
                pass


async def test_the_default_grace_period_does_not_extend_a_time_limit(open_lab):
    async with open_lab(box=1) as lab, holding(lab["box"], "reserve", time=20) as claim:
        with serving(lab, claim):
            assert 10 < await lab["box"].cancel("actor") <= 20


@pytest.mark.parametrize("holder", ["box", "desk"])
async def test_a_request_with_the_id_of_a_stopping_claim_is_refused_or_waits(open_lab, holder):
    async def successor():
        async with lab[holder].reserve(claim_id="actor", cpus=1, node="box", wait=True) as claim:
            fences.append(claim.fence)

    fences = []
    async with open_lab(desk=0, box=0) as lab, trio.open_nursery() as nursery:
        async with lab[holder].reserve(claim_id="actor", cpus=1, node="box", grace=60) as first:
            await lab[holder].cancel("actor")
            assert "still stopping" in (await lab[holder].claim("actor", cpus=1, node="box")).reason
            with pytest.raises(NotReserved, match="still stopping"):
                async with lab[holder].reserve(claim_id="actor", cpus=1, node="box"):
                    pass
            nursery.start_soon(successor)
            await trio.sleep(1)
            assert (fences, lab.held()) == ([], {"box": ["actor"]})
            assert lab.books("box").outcomes.counts["denied"] < 20, "the waiter must not ask in a tight loop"
        with trio.fail_after(AT_ONCE):
            await lab.until(lambda: fences)
    assert fences[0] > first.fence


async def test_the_grace_period_outlasts_a_restart_of_the_claims_node(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        async with holding(lab["desk"], "reserve") as claim:
            with serving(lab, claim):
                pass
            for _ in range(2):
                await lab.stop("box")
                await lab.start("box")
                assert await lab["desk"].cancel("actor") > 0
                await told(claim)
                assert not (await lab["desk"].claim("next", node="box", gpus=1)).granted
        await lab.until_empty()


@pytest.mark.parametrize("watcher", ["box", "desk"])
async def test_watchers_get_claim_lost_when_the_stop_begins(open_lab, watcher):
    async with open_lab(desk=0, box=1) as lab, holding(lab["desk"], "reserve", grace=60):
        with lab[watcher].changes() as changes, trio.fail_after(AT_ONCE):
            await lab["desk"].cancel("actor")
            async for change in changes:
                if change.kind == "claim-lost":
                    break
        assert lab.held() == {"box": ["actor"]}


@pytest.mark.parametrize("grace", [-1, "soon", True, [3], float("nan"), float("inf")], ids=str)
async def test_invalid_grace_value_is_rejected_with_the_argument_name(open_lab, grace):
    async with open_lab(box=1) as lab:
        for kind in ("reserve", "hold"):
            with pytest.raises(BadArgument, match="argument grace: "):
                async with holding(lab["box"], kind, grace=grace):
                    pass

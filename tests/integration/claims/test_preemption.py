"""Preemptible claims between real agents. `tests/system/jobs/test_preemption.py` has jobs."""

import pytest
import trio
from shoal.agent.errors import BadArgument, Refused
from shoal.agent.protocol.evictions import EvictionRule


async def test_block_is_told_to_stop_and_the_waiter_gets_its_gpu(open_lab):
    async with open_lab(desk=0) as lab:
        await lab.add("box", 1)
        async with trio.open_nursery() as nursery:

            async def use_idle_gpu(task_status):
                async with lab["desk"].reserve(gpus=1, preemptible=True, grace=60) as claim:
                    task_status.started()
                    await lab.until(claim.lost.is_set)
                    assert "was evicted from box for a claim of" in claim.lost_reason

            await nursery.start(use_idle_gpu)
            (row,) = await lab["desk"].claims(all=True)
            assert (row["preemptible"], row["yields"]) == (True, "preemptible")
            await lab.until(lambda: any(node.usage and node.usage.has_yielding_claims for node in lab["desk"].view))

            refusal = await lab.call("desk", "reserve", claim_id="now", gpus=1)
            assert refusal["verdict"] == "busy"
            assert "with `wait` (or --wait), the request waits for an eviction" in refusal["denied"][0]["reason"]
            assert not len(lab.books("box").wait_queue)
            assert "eviction" not in str(await lab.call("desk", "reserve", claim_id="meek", gpus=1, preemptible=True))

            assert (await lab.call("desk", "reserve", claim_id="firm", gpus=1, wait_s=True))["ok"]
        outcomes = lab.books("box").outcomes
        assert outcomes.evictions == {EvictionRule.PREEMPTIBLE: 1}
        assert outcomes.lost_gpu_seconds[EvictionRule.PREEMPTIBLE] >= 2


async def test_preemptible_claim_ignores_max_time(open_lab):
    async with open_lab(desk=0) as lab:
        await lab.add("short", 2, claims={"max_time": "2h"})
        await lab.until(lambda: any(node.max_time_s for node in lab["desk"].view))
        assert not (await lab.call("desk", "reserve", claim_id="firm", gpus=1))["ok"]
        assert (await lab.call("desk", "reserve", claim_id="meek", gpus=1, preemptible=True))["ok"]
        assert (await lab["desk"].claim("hand", node="short", gpus=1, time="3h", preemptible=True))["granted"]
        assert (await lab.call("desk", "extend", claim_id="hand", by_s=3600))["time_s"] == 4 * 3600


async def first_waiter_with_a_prospect(lab, node):
    waiters = []
    while not (waiters and waiters[0]["prospect"]):
        await trio.sleep(0.05)
        waiters = (await lab.call(node, "claims", all=True))["waiters"]
    return waiters[0]


async def test_preemptible_waiter_is_told_why_no_start_is_promised(open_lab):
    async with open_lab(box=1) as lab, trio.open_nursery() as nursery:
        await lab.call("box", "claim", claim_id="firm", gpus=1, time_s=60)
        nursery.start_soon(lambda: lab.call("box", "reserve", claim_id="meek", gpus=1, preemptible=True, wait_s=True))
        waiter = await first_waiter_with_a_prospect(lab, "box")
        assert waiter["prospect"] == "next; it is preemptible, so all other work goes first"
        assert waiter["starts_within_s"] is None
        nursery.cancel_scope.cancel()


async def test_waiter_is_told_why_the_guarantee_of_another_node_makes_no_room(open_lab):
    async with open_lab(desk=0) as lab, trio.open_nursery() as nursery:
        await lab.add("box", 2, claims={"guaranteed_gpus": 1})
        await lab.call("box", "claim", claim_id="firm", gpus=2)
        nursery.start_soon(lambda: lab.call("desk", "reserve", claim_id="large", gpus=2, wait_s=True))
        prospect = (await first_waiter_with_a_prospect(lab, "desk"))["prospect"]
        assert prospect.endswith("; no job yields to it, because its user would exceed the guarantee of 1 GPU")
        nursery.cancel_scope.cancel()


async def test_worker_refuses_the_flag_and_a_claim_by_hand_cannot_be_requeued(open_lab):
    async with open_lab(desk=0) as lab:
        await lab.add("box", 1)
        for call in ("claim", "reserve"):
            with pytest.raises(BadArgument, match="a worker cannot be preemptible"):
                await lab.call("box", call, claim_id="web", gpus=1, worker="web", preemptible=True)
        await lab.call("box", "claim", claim_id="hand", gpus=1)
        with pytest.raises(Refused, match="no job runs under it"):
            await lab.call("box", "cancel", claim_id="hand", requeue=True)
        assert lab.held() == {"box": ["hand"]}

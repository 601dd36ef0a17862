"""Supervised workers between complete agents: their room, their trouble, and a restart of all agents."""

import trio
from shoal.agent import Client
from shoal.placement.nodes.runtimes import RESTART_SECONDS, Runtime


async def test_replacement_worker_is_granted_before_an_older_request_of_another_service(open_lab):
    async with open_lab(desk=0, box=1) as lab, trio.open_nursery() as waiters:

        async def reserve(claim_id, worker):
            await lab.call("desk", "reserve", claim_id=claim_id, gpus=1, worker=worker, note=claim_id, wait_s=True)

        await reserve("old", "chat")
        with (
            lab["desk"].published("chat", "s", "-", state="supervising", labels={"count": 1}),
            lab["box"].published("chat", "old", "h:1", claim_id="old"),
        ):
            await lab.until(lambda: lab["box"].workers("chat").supervisors)
            waiters.start_soon(reserve, "other", "embed")
            await lab.until(lambda: lab.waiting() == {"other"})
            waiters.start_soon(reserve, "new", "chat")
            await lab.until(lambda: lab.waiting() == {"other", "new"})
            await lab.call("box", "release", claim_id="old")
            await lab.until(lab.held)
            assert lab.held() == {"box": ["new"]}

            await lab.call("box", "release", claim_id="new")
            (gpu,) = (await lab.call("desk", "gpus"))["gpus"]
            assert (gpu["state"], gpu["kept_for"]["note"]) == ("kept", "chat")
        waiters.cancel_scope.cancel()


async def test_other_nodes_see_a_trouble_label_on_a_worker_near_its_time_limit(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        await lab.call("desk", "reserve", claim_id="w", gpus=1, time_s=1, grace_s=60)
        with lab["box"].published("chat", "w", "h:1", claim_id="w"):
            await lab.until(lambda: any(worker.labels for worker in lab["desk"].workers("chat")))
            assert lab["desk"].workers("chat")[0].labels == {"shoal.trouble": "time"}


async def test_after_a_cluster_restart_remembered_workers_are_suspect_until_their_node_returns(open_lab):
    def listed():
        with Client(str(lab.folder / "desk.sock")) as client:
            return [(worker.node, worker.handle, worker.state) for worker in client.workers("chat")]

    async with open_lab(desk=0, box=0) as lab:
        with lab["box"]._handle.runtimes.register(Runtime(name="chat", instance="w", handle="h:1")):
            await lab.until(lambda: lab["desk"].workers("chat"))
            await lab.stop("desk")
        await lab.stop("box")
        desk = (await lab.start("desk"))._handle
        assert await trio.to_thread.run_sync(listed) == [("box", "h:1", "suspect")]
        await lab.start("box")
        while await trio.to_thread.run_sync(listed):  # noqa: ASYNC110 - the agent has no event for it
            await trio.sleep(0.02)
        assert desk.vitals_time() < RESTART_SECONDS, "the node's own news ends it, and not the time"

"""A job's queue learns which of its faulty nodes the job could not use anyway, so that it does not blame them."""

import contextlib

import trio
from shoal.agent.jobs.queue.waiters import ClaimWaiter
from shoal.agent.jobs.system.events import EventQueue


async def test_waiting_job_reports_which_faulty_nodes_its_own_constraints_already_exclude(open_lab):
    async with open_lab() as lab:
        for name in ("desk", "left", "right"):
            await lab.add(name, gpus=int(name == "right"), rack=name)
        left, right = (lab[name].token[0] for name in ("left", "right"))

        async def ruled_out(*own, **conditions):
            args = {"claim_id": "c1", "cpus": 1, "wait_s": True, "options": {"avoid": [*own, left, right]}}
            waiter = ClaimWaiter(str(lab.folder / "desk.sock"), EventQueue(), args | conditions)
            with contextlib.closing(waiter):
                while waiter.unusable_avoided_nodes is None:  # noqa: ASYNC110 - the waiter's thread has no event for it
                    await trio.sleep(0.01)
            return waiter.unusable_avoided_nodes & {left, right}

        assert await ruled_out("desk") == set()
        for word in ("left", left, left[:8]):
            assert await ruled_out("desk", word) == {left}
        assert await ruled_out("desk", "left", "forgotten") == {left}
        assert await ruled_out(requirement="rack=left") == {right}
        assert await ruled_out(node="right") == {left}
        assert await ruled_out(gpus=1, requirement="rack=left | rack=right") == {left}
        assert await ruled_out("desk", gpus=0) == set()

"""The clean-up of a cancelled task can wait, in each event loop."""

import asyncio

import anyio
import pytest
from shoal.agent.client.loops import running_loop

from tests.deadlines import PATIENCE
from tests.system.either_loop import in_both_loops


async def after_cancellation(loop, clean_up):
    began = running_loop().new_event()

    async def work():
        try:
            began.set()
            await loop.sleep(PATIENCE)
        finally:
            await clean_up()

    assert await loop.cancel(work, after=began.wait)


@in_both_loops
async def test_a_cancelled_task_joins_its_background_task(loop):
    steps = []

    async def release():
        await loop.sleep(0.01)
        steps.append("released")

    async def clean_up():
        await running_loop().spawn(release).join(PATIENCE)
        steps.append("joined")

    await after_cancellation(loop, clean_up)
    assert steps == ["released", "joined"]


@in_both_loops
async def test_a_background_task_that_outlasts_the_join_is_cancelled(loop):
    task = running_loop().spawn(running_loop().new_event().wait)
    await after_cancellation(loop, lambda: task.join(0.01))
    await loop.until(task.is_done)


@in_both_loops
async def test_cancelled_task_can_still_sleep_inside_a_shield(loop):
    steps = []

    async def clean_up():
        with running_loop().shield():
            await loop.sleep(0.01)
            steps.append("waited")

    await after_cancellation(loop, clean_up)
    assert steps == ["waited"]


def test_shielded_cleanup_that_outlives_its_event_loop_closes_without_an_error():
    async def clean_up():
        with running_loop().shield():
            await asyncio.sleep(0)

    async def begin():
        await anyio.lowlevel.checkpoint()
        abandoned.send(None)

    abandoned = clean_up()
    asyncio.run(begin())
    with pytest.raises(GeneratorExit):
        abandoned.throw(GeneratorExit())

"""Dask: actors and tasks run on the worker that shoal selects. A requirement that no node fits fails at once."""

import pytest

pytest.importorskip("distributed", reason="Dask is not installed: pip install distributed")

WORKER = """
import asyncio, sys
from distributed import Worker
from shoal.agent import aio

async def main(api, scheduler):
    async with aio.Client(api) as shoal:
        gpus = (await shoal.show()).get("gpu_count", 0)
        async with Worker(scheduler, host="127.0.0.1", nthreads=1, resources={"GPU": gpus}, dashboard=False) as worker:
            async with shoal.published("dask", "worker", worker.address, slots=gpus):
                print("ready", flush=True)
                await worker.finished()

asyncio.run(main(*sys.argv[1:]))
"""

USER = """
import asyncio, os, sys
from distributed import Client, Scheduler
from shoal.agent import aio

class Counter:
    count = 0

    def add(self, number):
        self.count += number
        return self.count, os.getpid()

async def main(api):
    scheduler = Scheduler(host="127.0.0.1", port=0, dashboard=False)
    async with scheduler, Client(scheduler.address, asynchronous=True) as dask, aio.Client(api) as shoal:
        print(scheduler.address, flush=True)
        while requirement := (await asyncio.to_thread(sys.stdin.readline)).strip():
            found = await shoal.find(f"{requirement}, runtime(dask)", limit=1, explain=True)
            if not found:
                (nearest, *_) = found.explanation.near_misses
                print(f"nothing, but {nearest.node.name}: {nearest.text}", flush=True)
                continue
            handle = found[0].runtime("dask").handle
            counter = await dask.submit(Counter, actor=True, workers=[handle], resources={"GPU": 1})
            await counter.add(1)
            count, process = await counter.add(1)
            assert await dask.submit(os.getpid, pure=False, workers=[handle], resources={"GPU": 1}) == process
            print(found[0].name, count, process, flush=True)

asyncio.run(main(sys.argv[1]))
"""


def test_an_actor_and_a_task_run_on_the_node_that_suits(pair, python, eventually):
    one, two = pair
    user = python(USER, str(one.socket))
    scheduler = user.stdout.readline().strip()
    workers = {node.name: python(WORKER, str(node.socket), scheduler) for node in (one, two)}
    assert [worker.stdout.readline() for worker in workers.values()] == ["ready\n"] * 2
    eventually(lambda: len(one.client().find("runtime(dask)")) == 2, "the workers on both nodes")

    def placed(requirement):
        print(requirement, file=user.stdin, flush=True)
        return user.stdout.readline().strip()

    assert placed("gpu_vram_mb>=20GiB") == f"two 2 {workers['two'].pid}"
    assert placed("gpu_vram_mb>=40GiB") == "nothing, but two: only gpu_vram_mb 24576 < 40960"

"""xoscar: each node has a pool of actors, and an actor is created in the pool of the node that shoal selects."""

import pytest

pytest.importorskip("xoscar", reason="xoscar is not installed: pip install xoscar")

# The pools and the programs that create actors import this module.
ACTORS = """
import os
import xoscar

class Worker(xoscar.Actor):
    async def where(self):
        return os.getppid()  # the process of its pool
"""

POOL = """
import asyncio, sys
import xoscar
from shoal.agent import aio

async def main(api):
    pool = await xoscar.create_actor_pool("127.0.0.1", n_process=1)
    async with aio.Client(api) as shoal, shoal.published("xoscar", "pool", pool.external_address, actors=["Worker"]):
        print("ready", flush=True)
        await pool.join()

if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
"""

USER = """
import asyncio, sys
import xoscar
from shoal.agent import aio
from worker import Worker

async def main(api):
    async with aio.Client(api) as shoal:
        (node, *_) = await shoal.find("gpu_nvidia, runtime(xoscar, actor=Worker)")
        pool = node.runtime("xoscar", actor="Worker")
        anywhere = xoscar.allocate_strategy.RandomSubPool()
        worker = await xoscar.create_actor(Worker, address=pool.handle, allocate_strategy=anywhere)
        print(node.name, await worker.where(), flush=True)
        await xoscar.destroy_actor(worker)

asyncio.run(main(sys.argv[1]))
"""


@pytest.mark.big
def test_actor_is_created_in_the_pool_of_the_node_that_placement_selects(pair, directory, python, eventually):
    (directory / "worker.py").write_text(ACTORS)
    pools = {node.name: python(POOL, str(node.socket)) for node in pair}
    assert [pool.stdout.readline() for pool in pools.values()] == ["ready\n"] * 2
    eventually(lambda: len(pair[0].client().find("runtime(xoscar)")) == 2, "the pools on both nodes")
    user = python(USER, str(pair[0].socket))
    assert user.stdout.readline() == f"two {pools['two'].pid}\n"

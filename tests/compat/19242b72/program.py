"""A program written against 19242b72. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import asyncio
import sys

from shoal.agent import Client, aio
from shoal.placement import infer_requirements, select_best_node


async def main():
    async with aio.Client(sys.argv[1]) as shoal:
        (node,) = await shoal.find_suitable_nodes("gpu_nvidia")
        assert "host" not in dict(node)


asyncio.run(main())
with Client(sys.argv[1]) as shoal, shoal.replica() as replica:
    assert replica.place({"requirement": "gpu_nvidia"}).node.name == "gpu-box"

nothing = select_best_node([], infer_requirements("compile the kernel").task)
assert nothing
assert not nothing.ok

"""A program written against 4f49efde. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import sys

import trio
from shoal.agent import Client, aio
from shoal.placement import Task, filter_candidates, select_best_node


async def main():
    async with aio.Client(sys.argv[1]) as shoal:
        (node,) = await shoal.find_suitable_nodes("gpu_nvidia")
        assert node.host == "127.0.0.1"


trio.run(main)
with Client(sys.argv[1]) as shoal:
    nodes = shoal.find_suitable_nodes("")
    assert select_best_node(nodes, shoal.situation(gpus=1)).node.name == "gpu-box"
    literal = shoal.situation(Task(description="train on 8 GPUs"))
    assert len(filter_candidates(nodes, literal).eligible) == len(nodes)

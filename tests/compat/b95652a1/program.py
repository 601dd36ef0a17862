"""A program written against b95652a1. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import pickle
import sys

from shoal.agent import Client

with Client(sys.argv[1]) as shoal:
    (node,) = shoal.find_suitable_nodes("gpu_nvidia")
    assert pickle.loads(pickle.dumps(node)) == node
    assert dict(node)["name"] == "gpu-box"

    shoal.find("gpu_nvidia")["nodes"][0]["labels"].clear()
    assert shoal.find("gpu_nvidia")["nodes"][0]["labels"]["gpu_nvidia"]

    with shoal.reserve(gpus=1, node="gpu-box") as claim:
        assert len(claim.gpus) == 1

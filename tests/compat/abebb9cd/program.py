"""A program written against abebb9cd. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import sys

from shoal.agent import Client
from shoal.placement import NodeRecord, Task

assert Task(description="serve", is_plain_vllm=True).is_plain_vllm
assert not NodeRecord(node_id="1" * 32, name="bare").has_small_apu

with Client(sys.argv[1]) as shoal:
    status = shoal.status()
    assert (status["missed"], status["long_dead"]) == ([], [])
    with shoal.reserve(gpus=1, node="gpu-box") as claim:
        assert len(claim.gpus) == 1

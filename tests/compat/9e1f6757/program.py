"""A program written against 9e1f6757. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import sys

from shoal.agent import Client
from shoal.placement import NodeRecord, Task

assert Task(description="transcode", avoids_graphics=True).avoids_graphics
record = NodeRecord(node_id="1" * 32, name="bare")
assert (record.has_real_gpu, record.has_only_graphics) == (False, False)

with Client(sys.argv[1]) as shoal:
    fences = []
    for _ in range(2):  # a restarted actor takes its id again at once
        with shoal.reserve(gpus=2, node="gpu-box", claim_id="actor") as claim:
            fences.append(claim.fence)
    assert fences[0] < fences[1]

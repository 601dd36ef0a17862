"""A program written against fa201070. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import pickle
import sys

from shoal.agent import Client
from shoal.placement import Options, Task

with Client(sys.argv[1]) as shoal:
    (node,) = shoal.find_suitable_nodes("gpu_nvidia, not price<=number(0.5)")
    assert pickle.loads(pickle.dumps(node.capabilities)) == node.capabilities
    with shoal.reserve(cpus=1, options={"same": "node.name"}) as claim:
        assert claim.node in {member.name for member in shoal.members()}

assert list(Options(avoid="pi").avoid) == ["pi"]
assert list(Task(required_tools="ollama").required_tools) == ["ollama"]

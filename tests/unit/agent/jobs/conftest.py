import pytest
from shoal.agent.jobs.job import JobSpec


@pytest.fixture
def spec():
    return JobSpec(arguments=[b"train", b"{}"], directory=b"/work", variables={}, request={"gpus": 1})


@pytest.fixture
def grant():
    """Returns the answer of `reserve` for claims on these nodes. A node's id is its name."""

    def claim(node, fence):
        held = {"claim_id": f"c{fence}", "fence": fence, "gpus": [0], "memory_mb": 0, "gpu_memory_mb": 0, "env": {}}
        return held | {"name": node, "node_id": node, "addr": "10.0.0.7:1", "holder": "here", "launch": {"socket": "s"}}

    return lambda *nodes: {"ok": True, "claims": [claim(node, fence) for fence, node in enumerate(nodes)]}

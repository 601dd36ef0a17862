"""A job judges by the GPUs of a node with `node.only_for` only if it asks for that node."""

from types import SimpleNamespace

import pytest
from shoal.agent import AgentThread, Config
from shoal.agent.jobs.model.options import parse_job_options
from shoal.agent.jobs.preparing.build_spec import may_engine_run_without_estimated_resources
from shoal.agent.jobs.preparing.gpu_requirement import options_restricted_to_gpu_type

CARD = {"gpu_nvidia": True, "gpu_count": 1, "gpu_vram_mb": 81920, "gpu_name": "NVIDIA A100"}


@pytest.fixture(scope="module")
def agent():
    settings = {"gossip": {"bind": "127.0.0.1:0"}, "detect": {"enabled": False}, "api": "none", "labels": CARD}
    with AgentThread(Config.of({**settings, "node": {"name": "desk", "only_for": "render"}})) as agent:
        agent.call("cordon")  # a job would wait for the node
        yield agent


@pytest.mark.parametrize(
    ("wanted", "asks"),
    [({}, False), ({"requirement": "gpu_nvidia"}, False), ({"requirement": "render"}, True), ({"node": "desk"}, True)],
)
def test_gpus_of_an_only_for_node_count_only_for_jobs_that_request_that_node(agent, wanted, asks):
    assert (options_restricted_to_gpu_type(agent, parse_job_options(["true"], **wanted), "a100") is not None) == asks
    spec = SimpleNamespace(request={"task": {"command": ["vllm", "serve", "org/model"]}, **wanted})
    assert may_engine_run_without_estimated_resources(agent, spec, has_model=False) != asks

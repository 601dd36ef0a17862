"""A fallback in a `start` function cannot escape the supervisor's requirement."""

import queue

import pytest
from shoal.agent import AgentThread, Config, NotReserved, ShoalError
from shoal.capabilities import parse_requirement
from shoal.placement import Options

PATIENCE = 60


@pytest.fixture(scope="module")
def agent():
    settings = {"gossip": {"bind": "127.0.0.1:0"}, "detect": {"enabled": False}, "api": "none"}
    with AgentThread(Config.of({**settings, "labels": {"ram_mb": 65536, "cpu_count": 8}})) as agent:
        yield agent


@pytest.mark.parametrize(
    ("own", "options", "rack", "is_granted"),
    [
        ("{}", {"fallbacks": ["cpu_count>=1"]}, "b", False),
        ("{}", {"fallbacks": ["rack=b"]}, "b", False),  # a contradiction is no error
        ("{}", Options(fallbacks=(parse_requirement("cpu_count>=1"),)), "b", False),
        ("{}, cpu_count>=99", {"fallbacks": ["cpu_count>=1"]}, "a", True),
        ("cpu_count>=99", {"fallbacks": ["rack=b"]}, "b", True),  # for a helper
    ],
)
def test_fallback_in_a_start_function_cannot_bypass_the_supervisors_requirement(agent, own, options, rack, is_granted):
    def start(publish, node, require, cpus):
        agent.set_labels({"rack": rack})
        try:
            with agent.reserve(require=own.format(require), cpus=cpus, options=options):
                outcomes.put(True)
        except NotReserved:
            outcomes.put(False)

    outcomes = queue.Queue()
    agent.set_labels({"rack": "a"})
    with agent.supervise("web", count=1, start=start, cpus=1, require="rack=a"):
        assert outcomes.get(timeout=PATIENCE) == is_granted


def test_start_function_is_not_refused_once_its_exclusion_resembles_a_new_label(agent):
    def start(publish, node, require, cpus):
        agent.set_labels({"slot": 1})
        try:
            with agent.reserve(require=require, cpus=cpus):
                outcomes.put("granted")
        except ShoalError as error:
            outcomes.put(str(error))

    outcomes = queue.Queue()
    with agent.supervise("near", count=1, start=start, cpus=1, require="!spot"):
        assert outcomes.get(timeout=PATIENCE) == "granted"

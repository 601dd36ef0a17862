"""An agent with a process of its own, whose event loop cannot run for seconds."""

import trio
from shoal.agent.config.config import Config
from shoal.agent.daemon.agent import Agent
from shoal.agent.daemon.stalls import OWN_PROCESS_HINT
from structlog.testing import capture_logs


async def test_the_service_logs_a_stall_with_its_likely_causes(mock_clock, eventually, socket_path):
    mock_clock.rate = 1
    settings = {"gossip": {"bind": "127.0.0.1:0"}, "api": {"socket": socket_path}, "detect": {"enabled": False}}
    agent = Agent(Config.of(settings))
    with capture_logs() as lines:
        async with trio.open_nursery() as nursery:
            await nursery.start(agent.run)
            mock_clock.jump(30)
            await eventually(lambda: any(line["event"] == "agent.stalled" for line in lines))
            agent.stop()
    assert {line["hint"] for line in lines if line["event"] == "agent.stalled"} == {OWN_PROCESS_HINT}

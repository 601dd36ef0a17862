"""`open_local_agent` beside an agent that is not the one its program has in mind."""

import base64
import os
import sys

import pytest
import structlog
import trio
from shoal.agent import AgentProcess, Client, Config, EmbeddedAgent, Job, open_local_agent
from shoal.agent.embedding.local_choice import LocalAgent, probe_local_agent


@pytest.fixture
def config(directory):
    def config(name="app", key=None, **gossip):
        if key is not None:
            gossip["key_file"] = str(directory / key)
            if not (directory / key).exists():
                (directory / key).touch(0o600)
                (directory / key).write_bytes(base64.b64encode(os.urandom(32)))
        api = {"socket": str(directory / "api.sock")}
        return Config.of({"node": {"name": name}, "gossip": gossip, "api": api, "detect": {"enabled": False}})

    return config


async def test_open_local_agent_starts_a_separate_agent_if_another_program_runs_the_existing_agent(
    config, monkeypatch, capfd
):
    structlog.reset_defaults()  # after another test's `capture_logs`, the agent would log as its host has configured
    with AgentProcess(config("first", "key", bind="127.0.0.1:0")) as first:
        address = first.show().addr
        async with open_local_agent(config(key="key", bind="127.0.0.1:0")) as agent:
            assert isinstance(agent, Client), "the agent of this program is shared"
        for settings, difference in (
            ({}, ""),
            ({"key": "key", "seeds": ["127.0.0.1:1"]}, ""),
            ({"key": "rotated", "seeds": [address]}, ""),
            ({"key": "other"}, "it has another key"),
            ({"cluster": "lab"}, "not lab"),
            ({"seeds": ["127.0.0.1:1"]}, "it knows none of the seeds"),
        ):
            found = probe_local_agent(first, config(**settings)).cluster_mismatch
            assert (found.endswith(difference), bool(found)) == (True, bool(difference))
        assert "agent.other_cluster" not in capfd.readouterr().err
        async with open_local_agent(config(cluster="lab")):
            assert "agent.other_cluster" in capfd.readouterr().err

        replacement = LocalAgent.config_for_separate_agent
        monkeypatch.setattr(
            LocalAgent,
            "config_for_separate_agent",
            lambda self, config: replacement(self._replace(status={**self.status, "program_pid": 1}), config),
        )
        for attaches in (config(), config(bind="127.0.0.1:0"), config(key="key", bind=address, seeds=[address])):
            async with open_local_agent(attaches) as agent:
                assert agent.show().name == "first"
        for seeds in ([address], []):
            async with open_local_agent(config(key="key", bind="127.0.0.1:0", seeds=seeds)) as agent:
                assert isinstance(agent, EmbeddedAgent)
                await agent.wait(requirement="node.name=first")
                assert agent.socket_path == first.socket_path
        async with open_local_agent(config(key="other", bind="127.0.0.1:0", seeds=["127.0.0.1:1"])) as agent:
            assert agent.socket_path == "", "its jobs must not go into another cluster"


async def test_second_program_with_the_same_node_name_runs_its_workers_on_the_first_programs_agent(
    config, directory, monkeypatch
):
    monkeypatch.setenv("XDG_STATE_HOME", str(directory / "state"))
    settings = config("box", bind="127.0.0.1:0")
    with AgentProcess(settings) as first:
        replacement = LocalAgent.config_for_separate_agent
        monkeypatch.setattr(
            LocalAgent,
            "config_for_separate_agent",
            lambda self, config: replacement(self._replace(status={**self.status, "program_pid": 1}), config),
        )
        async with open_local_agent(settings) as agent:
            await agent.wait(2, requirement="node.name=box")
            assert agent.show("box").node_id == first.show().node_id != agent.show().node_id
            server = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "{port}"]
            async with agent.supervise("web", count=1, command=server, drain_time=0) as supervisor:
                (worker,) = await supervisor.wait(45)
            assert worker.node_id == first.show().node_id
            (job,) = [claim["job"] for claim in first.call("claims")["claims"]]
            job = Job(job.partition("@")[0], first.socket_path)
            job.cancel()
            await trio.to_thread.run_sync(job.wait, 45)

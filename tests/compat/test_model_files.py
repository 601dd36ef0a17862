"""Today's client reads more of a model's files than an agent of release 0.2.0 takes."""

import asyncio
import json

import pytest
import scene
from releases import TODAY
from shoal.agent.aio import Client

CONFIG = {"hidden_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2, "max_position_embeddings": 512}


@pytest.mark.parametrize(("release", "context"), [("78ccd073", "4k context"), (TODAY, "512 context")])
def test_model_given_as_a_folder_is_placed_and_reserved_by_old_and_current_agents(agent_of, tmp_path, release, context):
    (tmp_path / "config.json").write_text(json.dumps(CONFIG))
    agent = agent_of(release)

    async def hold():
        async with Client(agent.socket) as shoal, shoal.reserve(model=tmp_path) as held:
            return held.node

    assert context in scene.run(TODAY, agent, [f"place --model {tmp_path}"], "json")[0]["out"]
    with agent.client() as shoal, shoal.reserve(model=tmp_path) as held:
        assert held.node
    assert asyncio.run(hold())

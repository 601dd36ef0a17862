"""Reservations that wait or are cancelled, on an embedded agent."""

import pytest
import trio
from shoal.agent import Config, NotReserved, open_agent

LABELS = {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 24564, "ram_mb": 32768, "cpu_count": 8}


@pytest.fixture
def config(tmp_path):
    return Config.of(
        {
            "node": {"name": "box", "leave_on_stop": False},
            "gossip": {"bind": "127.0.0.1:0", "profile": "local"},
            "api": {"socket": str(tmp_path / "s"), "group": "no-such-group"},
            "detect": {"enabled": False},
            "labels": LABELS,
        }
    )


async def test_cancellation_releases_a_held_claim_and_dequeues_a_waiting_request(config):
    async with open_agent(config) as agent:
        with trio.CancelScope() as holder:
            async with agent.reserve(gpus=2):
                with trio.CancelScope() as waiter:
                    await agent.reserve(gpus=1, wait=True, on_wait=lambda *_: waiter.cancel()).__aenter__()
                assert (await agent.claims(all=True)).waiters == []
                holder.cancel()
                await trio.sleep_forever()
        assert await agent.claims() == []


async def test_model_falls_back_to_the_cpu_on_busy_gpus_unless_wait_is_set(config):
    async with open_agent(config) as agent:
        async with agent.reserve(gpus=2):
            async with agent.reserve(model="llama3.1:8b") as claim:
                assert claim["gpus"] == []
            with pytest.raises(NotReserved, match="GPU memory"):
                await agent.reserve(model="llama3.1:8b", wait=0.1).__aenter__()
        # Each GPU holds one copy.
        async with agent.reserve_group(2, model="qwen2.5:32b", wait=5) as claims:
            assert sorted(claim["gpus"] for claim in claims) == [[0], [1]]

"""Demands and reservations give the same results in every client and embedded agent."""

import asyncio
import contextlib
import inspect

import pytest
import trio
from shoal.agent import AgentThread, AnyClient, Claim, Client, Config, NotReserved, aio, open_agent
from shoal.agent.errors import BadArgument, DeadlinePassed

from tests.deadlines import PATIENCE

LABELS = {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 24564, "ram_mb": 32768, "cpu_count": 8}


async def done(result):
    return await result if inspect.isawaitable(result) else result


@contextlib.asynccontextmanager
async def block(manager):
    async with contextlib.AsyncExitStack() as stack:
        is_async = hasattr(manager, "__aenter__")
        yield await stack.enter_async_context(manager) if is_async else stack.enter_context(manager)


async def use(shoal):
    assert await done(shoal.wait(gpus=2, timeout=PATIENCE)) == 1
    async with block(shoal.reserve(gpus=1, require="gpu[vram_mb>=20GiB]", note="whole")) as claim:
        assert isinstance(claim, Claim)
        assert (claim.node, claim.env["CUDA_VISIBLE_DEVICES"]) == ("box", str(claim["gpus"][0]))
        async with block(shoal.reserve_group(2, gpus=0.5, memory="1GiB")) as halves:
            assert [(half.gpu_share, half.memory_mb) for half in halves] == [(0.5, 1024)] * 2
            assert [len(gpu["claims"]) for gpu in await done(shoal.gpus())] in ([1, 2], [2, 1])
            assert len(await done(shoal.claims(all=True))) == (await done(shoal.capacity()))[0]["claims"] == 3
            with pytest.raises(NotReserved) as refusal:
                async with block(shoal.reserve(gpus=0.5, wait=0.1)):
                    pass
            assert refusal.value.verdict == refusal.value.explanation.verdict == "busy"
            with pytest.raises(DeadlinePassed):
                await done(shoal.wait_drained("box", timeout=0.05))
        assert [each["note"] for each in await done(shoal.claims())] == ["whole"]
        assert await done(shoal.release(claim.claim_id))
        await done(claim.lost.wait())
    await done(shoal.wait_drained("box"))

    assert [len(await done(shoal.find(gpu_memory=size))) for size in ("20GiB", "30GiB")] == [1, 0]
    assert not await done(shoal.place(gpus=3))
    assert (await done(shoal.place(memory="1GiB"))).node.name == "box"
    assert (await done(shoal.explain(gpu_memory="30GiB"))).verdict == "infeasible"
    with pytest.raises(BadArgument, match="gpus"):
        await done(shoal.find(gpus=1.5))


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


@pytest.mark.parametrize("form", ["threaded", "blocking", "replica", "asyncio", "asyncio replica"])
def test_clients_and_the_agent_in_a_thread(config, form):
    async def main(agent):
        client = (aio.Client if form.startswith("asyncio") else Client)(config.api.socket)
        async with block(client.replica() if "replica" in form else client) as shoal:
            assert isinstance(shoal, AnyClient)
            await use(agent if form == "threaded" else shoal)

    with AgentThread(config) as agent:
        asyncio.run(main(agent))


async def test_the_agent_in_trio(config):
    with trio.fail_after(30):
        async with open_agent(config) as agent:
            assert isinstance(agent, AnyClient)
            await use(agent)


async def test_a_cancelled_block_releases_and_a_cancelled_waiter_leaves_the_line(config):
    async with open_agent(config) as agent:
        with trio.CancelScope() as holder:
            async with agent.reserve(gpus=2):
                with trio.CancelScope() as waiter:
                    await agent.reserve(gpus=1, wait=True, on_wait=lambda *_: waiter.cancel()).__aenter__()
                assert (await agent.claims(all=True)).waiters == []
                holder.cancel()
                await trio.sleep_forever()
        assert await agent.claims() == []


async def test_a_model_waits_for_a_gpu_only_if_it_may_wait(config):
    async with open_agent(config) as agent:
        async with agent.reserve(gpus=2):
            async with agent.reserve(model="llama3.1:8b") as claim:
                assert claim["gpus"] == []
            with pytest.raises(NotReserved, match="GPU memory"):
                await agent.reserve(model="llama3.1:8b", wait=0.1).__aenter__()
        # Each GPU holds one copy.
        async with agent.reserve_group(2, model="qwen2.5:32b", wait=5) as claims:
            assert sorted(claim["gpus"] for claim in claims) == [[0], [1]]

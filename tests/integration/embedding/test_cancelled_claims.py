"""Claims that are cancelled while one agent forwards them to another."""

import asyncio
import contextlib
import types

import pytest
import trio
from shoal.agent import aio
from shoal.agent.node.claims.claim_manager import ClaimManager

from tests.deadlines import PATIENCE


@pytest.fixture
def delay_claim(monkeypatch):
    """Returns a function that delays the next claim at its target, before or after the grant, until `go` is set."""
    claim = ClaimManager.grant_claims
    for limit in (
        "api.remote.RESPONSE_TIMEOUT_SECONDS",
        "reserving.node_client.NODE_TIMEOUT_SECONDS",
        "reserving.coordinator.REQUEST_TIMEOUT_SECONDS",
    ):
        monkeypatch.setattr(f"shoal.agent.{limit}", 60)  # a timeout would withdraw the claim too
    monkeypatch.setattr("shoal.agent.net.tcp.REQUEST_TIMEOUT_SECONDS", 60)

    def delay_claim(when):
        gate = types.SimpleNamespace(reached=trio.Event(), go=trio.Event(), done=trio.Event())

        async def delayed(*args):
            monkeypatch.setattr(ClaimManager, "grant_claims", claim)
            try:
                granted = await claim(*args) if when == "after" else None
                gate.reached.set()
                await gate.go.wait()
                return granted or await claim(*args)
            finally:
                gate.done.set()

        monkeypatch.setattr(ClaimManager, "grant_claims", delayed)
        return gate

    return delay_claim


@contextlib.asynccontextmanager
async def cancelled_at(gate, call, agent):
    """Runs the block while the call waits at the gate. Then cancels the call, and lets the target finish."""
    with trio.fail_after(PATIENCE):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(call, agent)
            await gate.reached.wait()
            yield
            nursery.cancel_scope.cancel()
        gate.go.set()
        await gate.done.wait()


CLAIMING = {
    "claim": lambda agent: agent.claim("a", node="two", gpus=1),
    "hold": lambda agent: agent.hold("a", node="two", gpus=1).__aenter__(),
    "place_claim": lambda agent: agent.place_claim({"requirement": "gpu_nvidia"}, "a", gpus=1),
}


@pytest.mark.parametrize("when", ["before", "after"])
async def test_claim_cancelled_while_being_forwarded_leaves_no_claim_behind(pair, delay_claim, when):
    async with pair() as (_, first, second):
        for name, call in CLAIMING.items():
            async with cancelled_at(delay_claim(when), call, first):
                assert len(await second.claims()) == (when == "after"), name
            assert await second.claims() == [], name


async def test_a_cancelled_call_never_ends_a_claim_that_another_call_was_granted(pair, delay_claim):
    claim = CLAIMING["claim"]
    async with pair() as (_, first, second):
        for other in (claim, lambda agent: agent.renew("a", node="two")):
            async with cancelled_at(delay_claim("after"), claim, first):
                await other(first)
            assert await second.release("a"), "a later call lost its claim"
        await claim(first)
        async with cancelled_at(delay_claim("after"), claim, first):
            pass
        assert await second.release("a"), "an earlier call lost its claim"


async def test_asyncio_task_cancelled_while_its_claim_is_forwarded_leaves_no_claim_behind(pair, delay_claim):
    async def cancel_each(path):
        async with aio.Client(path) as client, asyncio.timeout(20):
            for call in CLAIMING.values():
                gate, task = delay_claim("after"), asyncio.ensure_future(call(client))
                while not gate.reached.is_set():  # noqa: ASYNC110 - an event of the other loop
                    await asyncio.sleep(0.01)
                task.cancel()
                while await client.claims("two"):  # noqa: ASYNC110 - there is no event for it
                    await asyncio.sleep(0.01)

    async with pair() as (ask, _, __):
        await ask(lambda one: asyncio.run(cancel_each(one.socket_path)))

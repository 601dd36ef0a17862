"""A claim moves on from a node that gossip suspects, but only if it has somewhere else to go."""

import contextlib

import attrs
import pytest
import trio
from shoal.agent.callers.caller import Caller, Level
from shoal.agent.errors import StateUnusable
from shoal.agent.reserving import node_client
from shoal.agent.reserving.releases import GrantKey
from shoal.placement import NodeState

PREFER_A = {"prefer": [{"requirement": 'node.name="a"', "weight": 100}]}


class Gap:
    """The first node that `desk` asks for a claim grants it. Then the node is silent and suspect until `ends`."""

    def __init__(self, lab, monkeypatch):
        self.ends, self.asked = trio.Event(), []
        desk = lab["desk"]._handle
        call_node, record_of = type(desk).call_node, type(desk).record_of

        async def ask(handle, node, call, *more):
            if handle is desk and self.hides(node) and call == "release":
                await self.ends.wait()
            if call != "claim":
                return await call_node(handle, node, call, *more)
            try:
                answer = await call_node(handle, node, call, *more)
            finally:
                self.asked.append(node.name)
            if self.hides(node):
                await self.ends.wait()
            return answer

        def shown(handle, node_id):
            node = record_of(handle, node_id)
            return attrs.evolve(node, state=NodeState.SUSPECT) if handle is desk and self.hides(node) else node

        monkeypatch.setattr(type(desk), "call_node", ask)
        monkeypatch.setattr(type(desk), "record_of", shown)

    def hides(self, node):
        return self.asked[:1] == [node.name] and not self.ends.is_set()


@pytest.fixture
def open_gap(open_lab, monkeypatch):
    monkeypatch.setattr(node_client, "NODE_TIMEOUT_SECONDS", 600)
    monkeypatch.setattr(node_client, "_SUSPICION_POLL_SECONDS", 0.01)

    @contextlib.asynccontextmanager
    async def open_gap():
        async with open_lab(desk=0, a=2, b=1) as lab, trio.open_nursery() as nursery:
            gap = Gap(lab, monkeypatch)

            async def end_after(claims):
                await lab.until(lambda: len(gap.asked) >= claims)
                await trio.sleep(0.1)  # ten checks for a suspicion
                gap.ends.set()

            yield lab, gap, lambda claims: nursery.start_soon(end_after, claims)

    return open_gap


async def test_claim_moves_on_from_a_preferred_suspect_node_and_is_released_there_later(open_gap):
    async with open_gap() as (lab, gap, _):
        answer = await lab.call("desk", "reserve", claim_id="x", gpus=1, options=PREFER_A)
        assert [claim["name"] for claim in answer["claims"]] == ["b"]
        assert lab.held() == {"a": ["x"], "b": ["x"]}
        gap.ends.set()
        with trio.fail_after(30):  # half of the lease, whose expiry must not pass for a withdrawal
            await lab.until(lambda: lab.held() == {"b": ["x"]})


async def test_pending_release_on_a_suspect_node_does_not_delay_a_new_claim_with_that_id(open_gap):
    async with open_gap() as (lab, gap, _):
        of_desk, caller = lab["desk"]._agent.api.coordinator.node_client, Caller(0, frozenset(), Level.WRITE)
        of_desk.releases.mark_unused_claims_for_release(
            [GrantKey.from_claim({"node_id": lab["a"].token[0], "claim_id": "x", "fence": 1}, caller)], caller
        )
        gap.asked.append("a")
        assert (await lab.call("desk", "reserve", claim_id="x", gpus=1, options=PREFER_A))["ok"]
        assert lab.held() == {"b": ["x"]}


async def test_grant_from_a_retried_suspect_node_survives_the_withdrawal_of_the_first_attempt(open_gap, monkeypatch):
    async def full_disk(*_):
        raise StateUnusable("/var/lib/shoal", "No space left on device")

    async with open_gap() as (lab, gap, end_after):
        monkeypatch.setattr(lab.books("b"), "grant_claims", full_disk)
        end_after(claims=3)
        assert (await lab.call("desk", "reserve", claim_id="x", gpus=1, options=PREFER_A))["ok"]
        await lab.until(lambda: lab.books("a")._attempts._withdrawn_attempts)
        assert (gap.asked, lab.held()) == (["a", "b", "a"], {"a": ["x"]})


@pytest.mark.parametrize(
    "wanted", [{"gpus": 2}, {"gpus": 1, "options": {"key": "user-42"}}, {"cpus": 1, "copies": 2}], ids=str
)
async def test_request_without_an_alternative_node_waits_for_the_suspect_node_to_respond(open_gap, wanted):
    async with open_gap() as (lab, gap, end_after):
        end_after(claims=1)
        assert (await lab.call("desk", "reserve", claim_id="x", requirement="gpu_nvidia", **wanted))["ok"]
        assert gap.asked == list(lab.held())
        assert len(gap.asked) == 1

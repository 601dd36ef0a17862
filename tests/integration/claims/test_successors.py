"""A holder ends, and its successor uses the same claim id, as when a runtime restarts an actor."""

import gc

import pytest
import trio
from shoal.agent.errors import TryAgain
from shoal.placement.nodes.node_record import NodeRecord

WANTED = {"claim_id": "actor", "node": "box", "gpus": 1}


class Link:
    """The calls of desk to box. While the link `is_down`, releases time out, and stay on their way."""

    def __init__(self, lab, monkeypatch):
        self.is_down, self.delayed = False, []
        owners = lab["desk"]._agent.api.coordinator.node_client
        self._run = owners._run_call
        monkeypatch.setattr(owners, "_run_call", self._call)

    async def _call(self, call, *rest):
        if self.is_down and call == "release":
            self.delayed.append(rest)
            raise TryAgain("no answer")
        return await self._run(call, *rest)

    async def deliver(self):
        assert self.delayed
        while self.delayed:
            await self._run("release", *self.delayed.pop())


async def ask(lab, call, arguments=WANTED):
    """Returns the fence of the granted claim, and the call's stream if it has one."""
    stream = lab["desk"]._access.start_stream(call, arguments) if call.endswith("_held") else None
    answer = await (stream.receive(None) if stream else lab.call("desk", call, **arguments))
    return answer.get("claims", [answer])[0]["fence"], stream


def keep(lab, fence):
    return lab["desk"]._access.start_stream("keep", {"claims": [{"claim_id": "actor", "node": "box", "fence": fence}]})


def fences(lab):
    return [claim.fence for claim in lab.books("box").ledger]


async def test_claim_held_by_several_streams_is_released_when_the_last_stream_closes(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        fence, first = await ask(lab, "reserve_held")
        _, second = await ask(lab, "claim_held")
        _, third = await ask(lab, "reserve_held")
        for stream in (second, first, third):
            assert fences(lab) == [fence]
            await stream.close()
        await lab.until_empty()


async def test_claim_kept_without_a_handover_is_released_when_its_owners_stream_closes(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        fence, owner = await ask(lab, "reserve_held")
        await keep(lab, fence).receive(None)
        await owner.close()
        await lab.until_empty()


async def test_closing_an_earlier_keep_stream_spares_the_new_holder_of_the_claim_id(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        fence, _ = await ask(lab, "claim")
        earlier = keep(lab, fence)
        await earlier.receive(None)
        await ask(lab, "claim_held")
        await earlier.close()
        assert fences(lab) == [fence]


@pytest.mark.parametrize("call", ["claim", "claim_held", "reserve", "reserve_held"])
async def test_release_delayed_by_an_outage_spares_a_new_claim_with_the_same_id(open_lab, monkeypatch, call):
    async with open_lab(desk=0, box=1) as lab:
        link = Link(lab, monkeypatch)
        _, stream = await ask(lab, "reserve_held")
        link.is_down = True
        await stream.close()
        with pytest.raises(TryAgain):
            await ask(lab, "claim")
        link.is_down = False
        fence, _ = await ask(lab, call, WANTED | {"cpus": 1} if call == "reserve" else WANTED)
        await link.deliver()
        assert fences(lab) == [fence]


async def test_keep_reports_lost_for_a_claim_whose_release_is_pending(open_lab, monkeypatch):
    async with open_lab(desk=0, box=1) as lab:
        link = Link(lab, monkeypatch)
        fence, stream = await ask(lab, "claim_held")
        link.is_down = True
        await stream.close()
        link.is_down = False
        assert "lost" in await keep(lab, fence).receive(None)


@pytest.mark.parametrize("call", ["claim", "claim_held", "reserve", "reserve_held"])
async def test_old_holder_exiting_during_a_grant_spares_the_new_claim_with_the_same_id(open_lab, monkeypatch, call):
    async with open_lab(desk=0, box=1) as lab:
        earlier, stream = await ask(lab, "reserve_held")
        claim = lab.books("box").grant_claims

        async def answer_late(*arguments):
            monkeypatch.setattr(lab.books("box"), "grant_claims", claim)
            granted = await claim(*arguments)
            await stream.close()
            return granted

        monkeypatch.setattr(lab.books("box"), "grant_claims", answer_late)
        fence, _ = await ask(lab, call)
        assert fences(lab) == [fence] != [earlier]


async def test_abandoned_duplicate_request_spares_the_existing_claim(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        fence, _ = await ask(lab, "reserve_held")
        for steps in range(0, 160, 4):
            stream = lab["desk"]._access.start_stream("reserve_held", WANTED)
            for _ in range(steps):
                await trio.lowlevel.checkpoint()
            await stream.close()
            assert fences(lab) == [fence]


async def test_repeated_grants_do_not_retain_old_node_records_in_memory(open_lab):
    async with open_lab(box=1) as lab:

        async def records_after(numbers):
            for number in numbers:
                async with lab["box"].reserve(claim_id=f"wake-{number}", gpus=1):
                    pass
            gc.collect()
            return sum(type(it) is NodeRecord and it.node_id == lab["box"].token[0] for it in gc.get_objects())

        before = await records_after(range(20))
        assert await records_after(range(20, 60)) < before + 10

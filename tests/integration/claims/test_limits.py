"""Claims that their node ends: at a time limit, or because nobody has adopted them."""

import time

import pytest
import trio
from shoal.agent.errors import BadArgument
from shoal.agent.reserving.renewer import ClaimRenewer


async def test_renewals_and_a_restart_do_not_extend_a_claim_past_its_time_limit(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        answer = await lab.call("desk", "reserve", claim_id="a", gpus=1, ttl_s=3000, time_s=900, grace_s=30, job="17_3")
        (claim,) = answer["claims"]
        assert (claim["job"], claim["limit_s"]) == ("17_3", pytest.approx(930, abs=20))
        await lab.stop("box")
        await lab.start("box")
        renewed = await lab.call("box", "renew", claim_id="a", ttl_s=3000)
        assert renewed["expires_s"] == renewed["limit_s"] <= claim["limit_s"]


async def test_held_claim_is_lost_at_its_time_limit(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        asked = {"claim_id": "a", "gpus": 1, "time_s": 0.8, "progress": False}
        answers, _ = await lab["desk"]._begin("reserve_held", asked)
        while "lost" not in (answer := await lab["desk"]._next(answers, 30)):
            assert answer["renewed_s"] == pytest.approx(answer["limit_s"], abs=0.1)
        assert "time limit" in answer["lost"]
        await lab.until_empty()


async def test_renewal_response_that_arrives_together_with_the_lease_deadline_is_accepted(open_lab, monkeypatch):
    heard, stalls = ClaimRenewer._handle_renewal_result, [True]

    def stall_and_hear(self, lease, *outcome):
        if stalls and stalls.pop():  # as if the answer and the deadline came in one turn of the loop
            time.sleep(max(0, lease.expires_at + 0.01 - trio.current_time()))
        heard(self, lease, *outcome)

    monkeypatch.setattr(ClaimRenewer, "_handle_renewal_result", stall_and_hear)
    await test_held_claim_is_lost_at_its_time_limit(open_lab)


async def test_handover_claim_is_released_when_nobody_adopts_it_in_time(open_lab):
    async with open_lab(desk=0, box=2) as lab:
        for claim_id, seconds in (("taken", 600), ("left", 0.2)):
            await lab.call("desk", "reserve", claim_id=claim_id, gpus=1, handover="secret", adopt_s=seconds)
        await trio.sleep(0.3)
        assert [claim.claim_id for claim in await lab["box"].claims()] == ["taken"]


@pytest.mark.parametrize("bad", [{"time_s": 0}, {"time_s": "1h"}, {"grace_s": -1}, {"job": "a\x1b"}], ids=str)
async def test_invalid_time_grace_or_job_argument_is_rejected_by_name(open_lab, bad):
    async with open_lab(box=1) as lab:
        with pytest.raises(BadArgument, match=next(iter(bad))):
            await lab.call("box", "claim", claim_id="a", gpus=1, **bad)


async def test_node_with_a_corrupt_claims_file_pauses_new_grants(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        await lab.call("desk", "reserve", claim_id="old", gpus=1)
        await lab.stop("box")
        (lab.folder / "box" / "claims.json").write_text("{")
        await lab.start("box")
        refused = await lab.call("desk", "claim", claim_id="new", gpus=1, node="box")
        assert "has lost stored claims" in refused["reason"]
        lab.books("box").paused_until = 0.0
        assert (await lab.call("desk", "reserve", claim_id="new", gpus=1, wait_s=30))["ok"]

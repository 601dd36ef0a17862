"""A `cancel` that finds a claim whose request has not delivered it yet, and could replace it."""

import contextlib

import pytest
import trio
from shoal.agent.errors import TryAgain


def node_client_of(agent):
    return agent._agent.api.coordinator.node_client


@pytest.mark.parametrize("lookup", ["before the request", "only at the granting node"])
async def test_cancel_ends_a_request_whose_claim_is_held_back_behind_an_older_request(open_lab, monkeypatch, lookup):
    answers, older_may_ask, has_asked_desk = {}, trio.Event(), trio.Event()

    async def reserve(claim_id):
        answers[claim_id] = await lab.call("desk", "reserve", claim_id=claim_id, gpus=1, wait_s=600)

    async def cancel(**where):
        answers["cancel"] = await lab.call("box", "cancel", claim_id="younger", **where)

    async def delay_older_request(request, *others, **keywords):
        if request.claim_id == "older":
            await older_may_ask.wait()
        return await request_claims(request, *others, **keywords)

    async def list_own_claims_late(node_id, name, *others):
        if (name, node_id) == ("claims", lab["box"].view.here):
            await lab.until(lab.held)
        answer = await call_node(node_id, name, *others)
        has_asked_desk.set()
        return answer

    async with open_lab(has_key=True, desk=0, box=2) as lab, trio.open_nursery() as nursery:
        desk, box = node_client_of(lab["desk"]), node_client_of(lab["box"])
        request_claims, call_node = desk.request_claims, box.call_node
        monkeypatch.setattr(desk, "request_claims", delay_older_request)
        monkeypatch.setattr("shoal.agent.reserving.burst._RENEW_AFTER_HELD_SECONDS", 0.0)
        nursery.start_soon(reserve, "older")
        await lab.until(lambda: older_may_ask.statistics().tasks_waiting)
        if lookup == "before the request":
            monkeypatch.setattr(box, "call_node", list_own_claims_late)
            nursery.start_soon(cancel)
            await has_asked_desk.wait()
            nursery.start_soon(reserve, "younger")
        else:
            nursery.start_soon(reserve, "younger")
            await lab.until(lab.held)
            await cancel(node="box")
        await lab.until(lambda: "cancel" in answers)
        older_may_ask.set()
        await lab.until(lambda: len(answers) == 3)
        assert answers["younger"].get("verdict") == "cancelled"
        await lab.until(lambda: lab.held() == {"box": ["older"]})


@pytest.mark.parametrize("has_key", [True, False])
async def test_cancel_never_succeeds_while_a_request_without_wait_goes_on_elsewhere(open_lab, monkeypatch, has_key):
    answers, may_time_out = [], trio.Event()

    async def reserve():
        answers.append(await lab.call("desk", "reserve", claim_id="job", gpus=1))

    async def lose_first_answer(*arguments, **keywords):
        claims = await request_claims(*arguments, **keywords)
        if may_time_out.is_set():
            return claims
        await may_time_out.wait()
        raise TryAgain("no answer")

    async with open_lab(has_key=has_key, desk=0, a=1, b=1) as lab, trio.open_nursery() as nursery:
        desk = node_client_of(lab["desk"])
        request_claims = desk.request_claims
        monkeypatch.setattr(desk, "request_claims", lose_first_answer)
        nursery.start_soon(reserve)
        await lab.until(lambda: may_time_out.statistics().tasks_waiting)
        (granting,) = lab.held()
        with contextlib.nullcontext() if has_key else pytest.raises(TryAgain, match="still being granted"):
            await lab.call(granting, "cancel", claim_id="job")
        may_time_out.set()
        await lab.until(lambda: answers)
        assert answers[0]["verdict"] == ("cancelled" if has_key else "fits")

"""What `claims`, `gpus` and `capacity` tell about waiters, kept GPUs and the end of a claim."""

import pytest
import trio
from shoal.agent.api.calls import usage


async def eventually(ask, holds):
    while not holds(answer := await ask()):  # noqa: ASYNC110 - tickets and gossip have no event
        await trio.sleep(0.02)
    return answer


async def test_identical_waiting_requests_are_listed_singly_or_folded_into_one_row(open_lab):
    """So many rows need several messages between the nodes."""
    async with open_lab(desk=0, box=1) as lab, trio.open_nursery() as nursery:
        await lab["box"].claim("held", gpus=1, ttl_s=600)

        async def wait(**asked):
            await lab["desk"]._begin("reserve_held", {"gpus": 1, "wait_s": True, "progress": False, **asked})

        async def wait_plainly(claim_id):
            await lab.call("desk", "reserve", claim_id=claim_id, gpus=1, wait_s=True, note="n" * 250)

        nursery.start_soon(lambda: wait(claim_id="queue", job="17_3", tasks=97))
        for number in range(80):
            nursery.start_soon(wait_plainly, f"w{number}")
        singly = await eventually(
            lambda: lab.call("box", "claims", all=True),
            lambda answer: answer["waiting"] == 177 and answer["waiters"][0]["nodes"] == ["box"],
        )
        assert {row["claim_id"] for row in singly["waiters"]} == {"queue", *(f"w{number}" for number in range(80))}
        rows = (await lab.call("box", "claims", all=True, fold=True))["waiters"]
        assert {row["job"]: (row["count"], row["demand"]) for row in rows} == {
            "17_3": (97, "1 GPU"),
            None: (80, "1 GPU"),
        }
        nursery.cancel_scope.cancel()


async def test_gpu_reserved_for_a_waiting_request_shows_that_request_until_it_is_cancelled(open_lab):
    async def states():
        return [gpu["state"] for node in lab["desk"].capacity() for gpu in node["gpus"]]

    async with open_lab(desk=0, box=2) as lab, trio.open_nursery() as nursery:
        await lab["box"].claim("held", gpus=1, ttl_s=600)
        nursery.start_soon(lambda: lab.call("desk", "reserve", claim_id="large", gpus=2, wait_s=True))
        await eventually(states, ["claimed", "kept"].__eq__)
        held, kept = await lab["desk"].gpus()
        assert (held["kept_for"], kept["state"], kept["kept_for"]["demand"]) == (None, "kept", "2 GPUs")
        await lab["desk"].cancel("large")
        await eventually(states, ["claimed", "free"].__eq__)


async def test_shown_end_time_is_the_lease_expiry_only_for_claims_without_automatic_renewal(open_lab):
    async with open_lab(desk=0, box=3) as lab:
        await lab["desk"].claim("by-hand", node="box", gpus=1, ttl_s=600, time="2h")
        async with lab["desk"].reserve(gpus=1), lab["desk"].hold("limited", node="box", gpus=1, time="1:30:00"):
            ends = [gpu["claims"][0]["ends_s"] for gpu in await lab["desk"].gpus()]
        assert ends == [pytest.approx(600, abs=50), None, pytest.approx(5400, abs=50)]


@pytest.mark.parametrize(("each", "idle"), [((3600.0, 70.0), 70.0), ((3600.0, 0.0), 0.0), ((3600.0, None), None)])
async def test_idle_time_of_a_claim_is_the_minimum_over_its_gpus(open_lab, monkeypatch, each, idle):
    async with open_lab(box=2) as lab:
        monkeypatch.setattr(lab.books("box").idleness, "claimed_idle_seconds", lambda gpu, *_: each[gpu.index])
        assert (await lab.call("box", "claim", claim_id="a", gpus=2))["idle_s"] == idle


async def test_claim_is_listed_until_it_has_ended_even_if_its_lease_runs_out_during_the_call(open_lab, monkeypatch):
    """A job that outlives its keeper holds its claim by extensions of half a second, so its lease often runs out."""
    async with open_lab(box=1) as lab:
        await lab.call("box", "claim", claim_id="a", gpus=1, ttl_s=600)
        books, launch_fields = lab.books("box"), usage.ssh_launch_fields

        def let_the_lease_run_out(agent):
            books.ledger.set_lease_expiry(books.ledger.get("a"), books.now() - 1)
            return launch_fields(agent)

        monkeypatch.setattr(usage, "ssh_launch_fields", let_the_lease_run_out)
        rows = (await lab.call("box", "claims"))["claims"]
        assert [(row["claim_id"], row["expires_s"]) for row in rows] == [("a", 0)]

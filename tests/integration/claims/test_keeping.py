"""Claims after their grant: finding, listing, handing over and releasing them, also while an agent restarts."""

import contextlib

import pytest
import trio
from shoal.agent import aio
from shoal.agent.errors import Refused, TryAgain


async def test_a_restarted_agent_finds_claims_by_id_prefix_and_group(open_lab):
    async with open_lab(desk=0, a=2, b=2) as lab:
        for claim_id, wanted in (("train-1", {"node": "a"}), ("train-2", {"node": "b"}), ("group", {"copies": 2})):
            assert (await lab.call("desk", "reserve", claim_id=claim_id, gpus=1, **wanted))["ok"]

        async def after_restart(call, **arguments):
            await lab.stop("desk")
            await lab.start("desk", known=False)
            return await lab.call("desk", call, **arguments)

        assert (await after_restart("renew", claim_id="group", ttl_s=600))["expires_s"] > 500
        assert (await after_restart("renew", claim_id="train-2", node="b"))["name"] == "b"
        with pytest.raises(Refused, match="'train' means 2 claims"):
            await lab.call("desk", "release", claim_id="train", prefix=True)
        assert not (await lab.call("desk", "release", claim_id="train-", search=True))["known"]
        assert (await after_restart("release", claim_id="train-1"))["released"]
        assert (await lab.call("desk", "renew", claim_id="tra", prefix=True))["claim_id"] == "train-2"
        assert (await lab.call("desk", "release", claim_id="tra", prefix=True))["released"]
        assert sorted((await after_restart("release", claim_id="group"))["claim_ids"]) == ["group.0", "group.1"]
        assert lab.held() == {}
        again = await lab.call("desk", "release", claim_id="group")
        assert (again["released"], again["known"]) == (False, True)
        with pytest.raises(Refused, match="no node has a claim 'group'"):
            await lab.call("desk", "renew", claim_id="group")


@pytest.mark.parametrize("wanted", [{}, {"node": "box"}, {"node": "box", "wait_s": True}, {"copies": 2}], ids=str)
async def test_freshly_started_agent_grants_a_request_for_a_node_that_it_has_not_discovered_yet(open_lab, wanted):
    async with open_lab(box=2) as lab:
        await lab.add("desk", known=False)
        assert (await lab.call("desk", "reserve", claim_id="a", gpus=1, **wanted))["ok"]


async def test_release_finds_a_claim_id_that_was_reused_on_another_node(open_lab):
    async with open_lab(desk=0, a=1, b=1) as lab:
        await lab.call("desk", "reserve", claim_id="job", gpus=1, node="a")
        await lab.call("desk", "release", claim_id="job")
        await lab.call("desk", "claim", claim_id="job", gpus=1, node="b")
        assert (await lab.call("desk", "release", claim_id="job"))["released"]


async def test_claim_whose_block_exits_while_its_node_is_down_is_released_when_the_node_returns(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        async with lab["desk"].reserve(gpus=1, ttl_s=600):
            await lab.stop("box")
        await lab.start("box")
        await lab.until_empty()


async def test_cluster_listings_name_an_unreachable_node_and_show_the_other_nodes(open_lab):
    async with open_lab(desk=0, a=1, silent=1) as lab:
        for name in ("a", "silent"):
            await lab.call("desk", "claim", claim_id=f"on-{name}", node=name, gpus=1)
        await lab.stop("silent")
        answers = {}

        async def ask(call, arguments):
            answers[call] = await lab.call("desk", call, **arguments)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(ask, "claims", {"all": True})
            nursery.start_soon(ask, "gpus", {})
        assert [[row["name"] for row in answer["unanswered"]] for answer in answers.values()] == [["silent"]] * 2
        assert [claim["claim_id"] for claim in answers["claims"]["claims"]] == ["on-a"]
        assert [claim["claim_id"] for claim in answers["gpus"]["gpus"][0]["claims"]] == ["on-a"]
        await lab.until(lambda: any(node.state.is_gone for node in lab["desk"].view))
        with pytest.raises(TryAgain, match="silent did not answer"):
            await lab.call("desk", "release", claim_id="on-silent")


async def test_adopted_claim_outlives_the_original_block_and_is_released_with_its_adopter(open_lab):
    async with open_lab(desk=0, box=1) as lab, trio.open_nursery() as nursery:

        async def adopt(claim, task_status):
            async with lab["box"].keep([claim], handover="secret"):
                task_status.started()
                await trio.sleep_forever()

        async with lab["desk"].reserve(gpus=1, claim_id="job", handover="secret") as claim:
            await nursery.start(adopt, claim)
        assert lab.held() == {"box": ["job"]}
        nursery.cancel_scope.cancel()
        with trio.CancelScope(shield=True):
            await lab.until_empty()


async def test_adopter_cancelled_during_the_handover_leaks_no_claim(open_lab, monkeypatch):
    async with open_lab(desk=0, box=1) as lab:
        books = lab.books("box")
        async with lab["desk"].reserve(gpus=1, claim_id="job", handover="secret") as claim:
            monkeypatch.setattr(books, "renew_all", lambda *_: lab.until(bool))
            kept = [{"claim_id": "job", "node": "box", "fence": claim.fence}]
            stream = lab["box"]._access.start_stream("keep", {"claims": kept, "handover": "secret"})
            await lab.until(lambda: books.ledger.get("job").adopted_by is not None)
            await stream.close()
        await lab.until_empty()


@pytest.mark.parametrize("outer", ["reserve", "hold", "keep"])
async def test_end_of_a_keep_block_leaves_the_claim_to_the_block_around_it(open_lab, outer):
    async with open_lab(desk=0, box=1) as lab:
        desk = lab["desk"]
        async with contextlib.AsyncExitStack() as stack:
            if outer == "reserve":
                claim = await stack.enter_async_context(desk.reserve(claim_id="job", gpus=1))
            elif outer == "hold":
                claim = await stack.enter_async_context(desk.hold("job", node="box", gpus=1))
            else:
                (claim,) = await stack.enter_async_context(desk.keep([await desk.claim("job", node="box", gpus=1)]))
            async with desk.keep([claim]):
                pass
            assert (lab.held(), claim.lost.is_set()) == ({"box": ["job"]}, False)
        assert lab.held() == {}


@pytest.mark.parametrize("restarts", [False, True])
async def test_reserve_block_outlasts_one_keep_block_and_its_end_ends_another(open_lab, restarts):
    async def keep(claim, task_status):
        with trio.CancelScope() as scope:
            async with desk.keep([claim]) as (kept,):
                task_status.started((scope, kept))
                await kept.lost.wait()

    def count_users():
        releases = lab["desk"]._agent.api.coordinator.node_client.releases
        return releases._requesters.total(), releases._borrowers.total()

    async with open_lab(desk=1) as lab, aio.Client(lab["desk"].socket_path) as desk, trio.open_nursery() as nursery:
        async with desk.reserve(claim_id="job", gpus=1) as claim:
            (first, _), (_, second) = await nursery.start(keep, claim), await nursery.start(keep, claim)
            if restarts:
                await lab.stop("desk")
                await lab.start("desk")
            await lab.until(lambda: count_users() == (1, 2))
            first.cancel()
            await lab.until(lambda: count_users() == (1, 1))
            assert await desk.renew("job")
        await second.lost.wait()
        assert lab.held() == {}

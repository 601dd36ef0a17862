"""Time on a node: its `max_time`, `extend`, the start that a waiter can expect, and the GPU seconds of each user."""

import functools

import pytest
import structlog
import trio
from shoal.agent.errors import NoMatch, Refused, ShoalError, StateUnusable
from shoal.agent.supervision.capacity import CapacityFinder
from shoal.agent.supervision.core.values import CapacitySearch

HOUR = 3600
SHORT = {"claims": {"max_time": "2h"}}


def wait_in_line(lab, nursery, claim_id, **wanted):
    nursery.start_soon(functools.partial(lab.call, "desk", "reserve", claim_id=claim_id, wait_s=True, **wanted))


async def prospects(lab, count):
    """Returns the words and the seconds of each waiter, by id, once all have them."""
    while True:
        rows = (await lab.call("desk", "claims", all=True))["waiters"]
        if len(rows) == count and all(row["prospect"] for row in rows):
            return {row["claim_id"]: (row["prospect"], row["starts_within_s"]) for row in rows}
        await trio.sleep(0.05)


async def extend(lab, node, claim_id, seconds):
    return (await lab.call(node, "extend", claim_id=claim_id, by_s=seconds))["left_s"]


async def time_limits(lab):
    return [claim["time_s"] for claim in await lab["desk"].claims(all=True)]


async def with_short_node(lab, gpus=1):
    await lab.add("short", gpus, **SHORT)
    await lab.until(lambda: any(node.max_time_s for node in lab["desk"].view))


async def test_node_with_max_time_grants_only_claims_with_a_short_enough_time_limit(open_lab):
    async with open_lab(desk=0) as lab:
        await with_short_node(lab)
        words = "takes only work with a --time of at most 2h"
        for limit in ({}, {"time_s": 2 * HOUR + 1}):
            refused = await lab.call("desk", "reserve", claim_id="a", gpus=1, wait_s=True, **limit)
            assert (refused["verdict"], words in refused["reason"]) == ("infeasible", True)
            assert (await lab.call("short", "claim", claim_id="a", gpus=1, **limit))["reason"] == words
        assert not lab["desk"].place(gpus=1).ok
        assert lab["desk"].place(gpus=1, options={"time_s": HOUR}).ok
        assert (await lab.call("desk", "reserve", claim_id="a", gpus=1, time_s=2 * HOUR, grace_s=30))["ok"]


async def test_find_and_explain_agree_on_a_node_with_max_time(open_lab):
    async with open_lab(desk=0) as lab:
        await with_short_node(lab)
        for options, expected in (({}, []), ({"time_s": HOUR}, ["short"])):
            found = lab["desk"].find(gpus=1, options=options)
            explained = lab["desk"].call("explain", {"gpus": 1, "options": options})["explanation"]
            assert [node.name for node in found] == [row["name"] for row in explained["eligible"]] == expected
        assert len(lab["desk"].find("node.name=short")) == 1


async def test_request_is_told_when_a_free_gpu_is_unusable_because_of_max_time(open_lab):
    async with open_lab(desk=0, box=1) as lab, trio.open_nursery() as nursery:
        await with_short_node(lab)
        await lab.call("box", "claim", claim_id="first", gpus=1, time_s=HOUR, ttl_s=600)
        hint = "; short has room, but only for a --time of at most 2h"
        assert (await lab.call("desk", "reserve", claim_id="a", gpus=1))["reason"].endswith(hint)
        assert "has room" not in (await lab.call("desk", "reserve", claim_id="a", gpus=1, node="box"))["reason"]
        shown = [lab["desk"].call("show", {"node": name})["node"]["max_time_s"] for name in ("short", "box")]
        assert shown == [2 * HOUR, None]
        wait_in_line(lab, nursery, "long", gpus=1)
        assert (await prospects(lab, 1))["long"][0] == f"next, within 1h{hint}"
        await lab.call("short", "claim", claim_id="brief", gpus=1, time_s=HOUR, ttl_s=600)
        while (await prospects(lab, 1))["long"][0].endswith(hint):  # noqa: ASYNC110 - no event tells it
            await trio.sleep(0.05)
        nursery.cancel_scope.cancel()


async def test_supervisors_no_capacity_reason_names_the_max_time_of_the_requested_node(open_lab):
    async with open_lab(desk=1, box=1) as lab:
        await with_short_node(lab)
        request = {"gpus": 1, "requirement": f'node.id="{lab["short"].token[0]}"'}
        why = CapacityFinder(lab["desk"], request).find_free_nodes(CapacitySearch()).no_capacity_reason
        assert why == "no available node fits (short: takes only work with a --time of at most 2h)"
        limited = CapacityFinder(lab["desk"], request | {"options": {"time_s": HOUR}})
        assert [*limited.find_free_nodes(CapacitySearch()).names_by_id.values()] == ["short"]


async def test_short_request_gets_the_max_time_node_although_a_long_request_has_waited_longer(open_lab):
    async with open_lab(desk=0, box=1) as lab, trio.open_nursery() as nursery:
        await with_short_node(lab)
        for node in ("box", "short"):
            await lab.call(node, "claim", claim_id=f"on-{node}", gpus=1, time_s=HOUR, ttl_s=600)
        wait_in_line(lab, nursery, "long", gpus=1, time_s=5 * HOUR)
        await lab.until(lab.waiting)
        wait_in_line(lab, nursery, "brief", gpus=1, time_s=600)
        await lab.until(lambda: len(lab.waiting()) == 2)
        await lab.call("short", "release", claim_id="on-short")
        await lab.until(lambda: lab.held().get("short") == ["brief"])
        nursery.cancel_scope.cancel()


async def test_reserve_with_check_reports_feasibility_without_claiming_anything(open_lab):
    async with open_lab(desk=0, box=2) as lab:

        async def verdict(**wanted):
            answer = await lab.call("desk", "reserve", claim_id="a", check=True, wait_s=True, **wanted)
            assert answer["claims"] == []
            return answer["verdict"]

        assert [await verdict(gpus=1, copies=copies) for copies in (1, 2, 3)] == ["fits", "fits", "infeasible"]
        assert await verdict(gpus=3) == "infeasible"
        assert not lab.books("box").outcomes.counts
        await lab.call("desk", "reserve", claim_id="b", gpus=1)
        assert [await verdict(gpus=2), await verdict(gpus=1, copies=2)] == ["busy", "busy"]


async def test_waiting_requests_get_their_queue_position_and_start_estimate(open_lab):
    async with open_lab(desk=0, box=2) as lab, trio.open_nursery() as nursery:
        await lab.call("box", "claim", claim_id="endless", gpus=1, ttl_s=600)
        await lab.call("box", "claim", claim_id="limited", gpus=1, ttl_s=600, time_s=HOUR)
        for count, (name, gpus) in enumerate((("first", 1), ("second", 1), ("large", 2)), 1):
            wait_in_line(lab, nursery, name, gpus=gpus)
            found = await prospects(lab, count)
        assert found["first"] == ("next, within 1h", pytest.approx(HOUR, abs=59))
        assert found["second"] == ("1 ahead", None)
        assert found["large"] == ("1 ahead; the running jobs have no limit", None)
        nursery.cancel_scope.cancel()


async def test_start_estimate_uses_a_known_time_limit_even_if_gpus_are_reserved_on_another_node(open_lab):
    async with open_lab(desk=0, box=2, other=2) as lab, trio.open_nursery() as nursery:
        await lab.call("box", "claim", claim_id="endless", gpus=2, ttl_s=600)
        await lab.call("other", "claim", claim_id="limited", gpus=2, ttl_s=600, time_s=HOUR)
        wait_in_line(lab, nursery, "large", gpus=2)
        await lab.until(lambda: any(ticket.summary.reserves for ticket in lab.books("box").wait_queue))
        while (await prospects(lab, 1))["large"][0] != "next, within 1h":  # noqa: ASYNC110 - no event tells it
            await trio.sleep(0.05)
        nursery.cancel_scope.cancel()


async def test_extend_applies_to_all_copies_of_a_group_and_survives_a_restart(open_lab):
    async with open_lab(desk=0, box=1, other=1) as lab:
        asked = {"claim_id": "pair", "gpus": 1, "copies": 2, "time_s": HOUR, "progress": False}
        answers, _ = await lab["desk"]._begin("reserve_held", asked)
        assert await lab["desk"].extend("pair", "30m") == pytest.approx(1.5 * HOUR, abs=60)
        with trio.fail_after(15):  # sooner than the next regular renewal
            while (news := await lab["desk"]._next(answers, 30))["time_s"] == HOUR:
                pass
        assert news["limit_s"] == pytest.approx(1.5 * HOUR, abs=60)
        await lab.stop("box")
        await lab.start("box")
        assert await extend(lab, "desk", "pair", 1800) == pytest.approx(2 * HOUR, abs=80)
        await answers.close()


async def test_group_is_not_extended_past_the_max_time_of_any_of_its_nodes(open_lab):
    async with open_lab(desk=0, box=1) as lab:
        await with_short_node(lab)
        await lab.call("desk", "reserve", claim_id="pair", gpus=1, copies=2, time_s=HOUR)
        with pytest.raises(Refused, match="would run for 3h, but max_time on short is 2h") as refusal:
            await extend(lab, "desk", "pair", 2 * HOUR)
        assert refusal.value.hint == "at most 1h can be added"
        assert await time_limits(lab) == [HOUR, HOUR]


async def test_no_copy_keeps_an_extension_that_one_node_cannot_store(open_lab, monkeypatch):
    async def refuse(_claim):
        raise StateUnusable("/state", "No space left on device")

    async with open_lab(desk=1, box=1, full=1) as lab:
        await lab.call("desk", "reserve", claim_id="trio", gpus=1, copies=3, time_s=HOUR)
        with monkeypatch.context() as patch:
            patch.setattr(lab.books("full"), "extend_time_limit", refuse)
            with pytest.raises(ShoalError, match="No space"):
                await extend(lab, "desk", "trio", HOUR)
        assert await time_limits(lab) == [HOUR] * 3
        assert await extend(lab, "desk", "trio", HOUR) == pytest.approx(2 * HOUR, abs=80)
        assert await time_limits(lab) == [2 * HOUR] * 3


@pytest.mark.parametrize("lead_s", [600, HOUR])
async def test_a_copy_that_has_kept_extra_time_does_not_get_it_twice(open_lab, lead_s):
    async with open_lab(desk=1, box=1) as lab:
        await lab.call("desk", "reserve", claim_id="pair", gpus=1, copies=2, time_s=HOUR)
        await extend(lab, "desk", "pair.0", lead_s)
        answer = await lab.call("desk", "extend", claim_id="pair", by_s=HOUR)
        assert sorted(answer["claim_ids"]) == ["pair.0", "pair.1"]
        assert await time_limits(lab) == [2 * HOUR] * 2


async def test_an_extension_is_not_undone_if_the_work_would_lose_its_grace_period(open_lab):
    async with open_lab(desk=1) as lab:
        await lab.call("desk", "reserve", claim_id="a", gpus=1, time_s=HOUR, grace_s=600)
        with pytest.raises(Refused):
            await lab.call("desk", "extend", claim_id="a", by_s=HOUR, undo=True)
        assert await time_limits(lab) == [HOUR]


async def test_a_backfilled_claim_is_extended_only_until_the_waiter_can_start(open_lab):
    async with open_lab(desk=0, box=2) as lab, trio.open_nursery() as nursery:
        await lab.call("desk", "reserve", claim_id="running", gpus=1, ttl_s=600, time_s=2 * HOUR)
        wait_in_line(lab, nursery, "large", gpus=2)
        await lab.until(lab.books("box").wait_queue.reserved_gpus)
        assert (await lab.call("desk", "reserve", claim_id="filler", gpus=1, ttl_s=600, time_s=HOUR))["ok"]
        await extend(lab, "desk", "filler", 1800)
        with pytest.raises(Refused, match=r"was backfilled.* waits for 2 GPUs on box"):
            await extend(lab, "desk", "filler", HOUR)
        await extend(lab, "desk", "running", HOUR)  # it was there first
        await extend(lab, "desk", "filler", HOUR)
        nursery.cancel_scope.cancel()


async def test_extend_is_refused_with_a_reason_for_unlimited_handed_over_or_stopping_claims(open_lab):
    async with open_lab(box=0) as lab:
        await lab.call("box", "reserve", claim_id="endless", cpus=1)
        await lab.call("box", "reserve", claim_id="actor", cpus=1, time_s=HOUR, handover="secret")
        await lab.call("box", "reserve", claim_id="ending", cpus=1, time_s=0.1, grace_s=600)
        for claim_id, words in (("endless", "no time limit"), ("actor", "first limit"), ("ending", "already ending")):
            with pytest.raises(Refused, match=words):
                await extend(lab, "box", claim_id, HOUR)
        with pytest.raises(NoMatch):
            await extend(lab, "box", "unknown", HOUR)


async def test_a_release_is_logged_and_counted_for_its_user(open_lab):
    async with open_lab(box=1) as lab:
        with structlog.testing.capture_logs() as log:
            claim = await lab.call("box", "claim", claim_id="a", gpus=0.5, job="17_3")
            await trio.sleep(0.4)
            await lab.call("box", "release", claim_id="a")
        (entry,) = (entry for entry in log if entry["event"] == "claim.released")
        assert (entry["user"], entry["job"], entry["held_s"] >= 0.4) == (claim["user"], "17_3", True)
        assert (entry["gpus"], entry["gpu_share"]) == ([0], 0.5)
        counted = lab.books("box").usage_meter.read_gpu_seconds_by_user()
        assert counted == {claim["user"]: pytest.approx(entry["held_s"] / 2, rel=0.5)}
        await trio.sleep(0.05)
        lab.books("box").refresh()
        assert lab.books("box").usage_meter.read_gpu_seconds_by_user() == counted

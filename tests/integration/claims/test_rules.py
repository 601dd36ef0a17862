"""Placement rules for reservations: at once, and after a wait. A node's rack is the first letter of its name."""

import contextlib

import pytest
import trio

SAME, APART, SPREAD = {"same": "rack"}, {"anti_affinity": {"label": "rack"}}, {"spread": {"label": "rack"}}


@pytest.fixture
def open_racks(open_lab):
    @contextlib.asynccontextmanager
    async def open_racks(**nodes):
        async with open_lab() as lab:
            for name, gpus in nodes.items():
                await lab.add(name, gpus, rack=name[0], known=name == list(nodes)[-1])
            yield lab

    return open_racks


async def reserve(lab, copies, options, **more):
    """Returns the racks of a group, or else the verdict, and the whole answer. The group is released again."""
    answer = await lab.call("a1", "reserve", claim_id="g", gpus=1, copies=copies, options=options, **more)
    for claim in answer["claims"]:
        await lab.call("a1", "release", claim_id=claim["claim_id"], node=claim["name"])
    return "".join(sorted(claim["name"][0] for claim in answer["claims"])) or answer["verdict"], answer


async def fill(lab, node, gpus=1, **more):
    assert (await lab.call("a1", "claim", claim_id=node, node=node, gpus=gpus, ttl_s=600, **more))["granted"]


async def free(lab, node):
    await lab.call("a1", "release", claim_id=node, node=node)


@contextlib.asynccontextmanager
async def waiting_for(racks, lab, copies, options, **more):
    async def wait():
        assert (await reserve(lab, copies, options, wait_s=True, **more))[0] == racks

    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await lab.until(lab.waiting)
        yield


def reserving(lab, *names):
    return [name for name in names if any(ticket.summary.reserves for ticket in lab.books(name).line)]


async def test_each_rule_gives_its_layout_or_says_why_not(open_racks):
    beside = {"spread": {"label": "rack", "max_skew": 5, "placed": ["b1"]}}
    async with open_racks(a1=4, a2=4, b1=2) as lab:
        for copies, options, strategy, result, words in (
            (6, SAME, "spread", "aaaaaa", ""),
            (9, SAME, "pack", "infeasible", "at most 8 of 9 copies (pack, all with the same rack)"),
            (2, APART, "pack", "ab", ""),
            (3, APART, "pack", "infeasible", "at most 2 of 3 copies (pack, no two with the same rack)"),
            (3, APART, "strict_pack", "aaa", "the anti-affinity by rack is ignored"),
            (3, {"anti_affinity": {"label": "node.name"}}, "pack", "aab", ""),
            (4, SPREAD, "pack", "aabb", ""),
            (6, SPREAD, "pack", "aaaabb", "skew of 1: 4 in rack=a, and 2 in rack=b"),
            (1, {**beside, "prefer": [{"requirement": "rack=b"}]}, "pack", "a", ""),
            (3, {"prefer": [{"requirement": "rack=b"}]}, "pack", "abb", ""),
        ):
            racks, answer = await reserve(lab, copies, options, strategy=strategy)
            said = answer["reason"] or "".join(answer["warnings"])
            assert (racks, bool(said)) == (result, bool(words))
            assert words in said


async def test_anti_affinity_waits_for_a_busy_rack_and_spread_warns(open_racks):
    async with open_racks(a1=2, b1=1) as lab:
        await fill(lab, "b1")
        racks, answer = await reserve(lab, 2, SPREAD, wait_s=True)
        assert racks == "aa"
        assert "0 in rack=b" in answer["warnings"][0]
        assert "no two with the same rack" in (await reserve(lab, 2, APART, wait_s=0.1))[1]["reason"]
        async with waiting_for("ab", lab, 2, APART):
            await free(lab, "b1")


async def test_a_waiting_group_holds_back_only_the_rack_that_is_free_soonest(open_racks):
    async with open_racks(a1=1, a2=1, b1=1, b2=1) as lab:
        await fill(lab, "a1", time_s=9000)
        await fill(lab, "b1", time_s=900)
        async with waiting_for("bb", lab, 2, SAME):
            await lab.until(lambda: reserving(lab, "a1", "a2", "b1", "b2") == ["b1", "b2"])
            assert not (await lab.call("a1", "claim", claim_id="late", node="b2", gpus=1))["granted"]
            await fill(lab, "a2")
            await free(lab, "b1")

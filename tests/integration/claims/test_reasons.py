"""The reason why work does not start names its cause."""

import argparse
import functools

import pytest
import trio
from shoal.agent import NotReserved
from shoal.agent.cli.commands.resources.reserving import report_claim_refusal
from shoal.agent.errors import StateUnusable
from shoal.agent.reserving import node_client, search
from shoal.agent.supervision.capacity import CapacityFinder
from shoal.agent.supervision.core.values import CapacitySearch


async def test_waiting_request_gets_no_start_estimate_from_a_node_that_cannot_store_claims(open_lab, monkeypatch):
    async with open_lab(desk=1) as lab, trio.open_nursery() as nursery:
        refusals = []

        async def full_disk(*_):
            refusals.append(1)
            raise StateUnusable("/var/lib/shoal", "No space left on device")

        monkeypatch.setattr(lab.books("desk"), "grant_claims", full_disk)
        nursery.start_soon(functools.partial(lab.call, "desk", "reserve", claim_id="a", gpus=1, wait_s=True))
        await lab.until(lambda: len(refusals) > 1)
        (row,) = (await lab.call("desk", "claims", all=True))["waiters"]
        assert (row["prospect"], row["starts_within_s"]) == (None, None)
        nursery.cancel_scope.cancel()


async def test_no_capacity_reason_omits_nodes_that_the_supervisor_excluded(open_lab):
    async with open_lab(desk=1, a=0, b=1) as lab:
        finder = CapacityFinder(lab["desk"], {"gpus": 1, "requirement": 'node.name="desk" or node.name="a"'})
        why = finder.find_free_nodes(CapacitySearch(9, excluded_nodes=(lab["desk"].show().node_id,))).no_capacity_reason
        assert why.startswith("no available node fits (a: ")
        assert "node." not in why


async def test_refusal_reports_an_unresponsive_node_as_unresponsive_rather_than_full(open_lab, monkeypatch):
    monkeypatch.setattr(node_client, "NODE_TIMEOUT_SECONDS", 0.2)
    async with open_lab(desk=0, a=1) as lab:

        async def hang(*_):
            await trio.sleep(1)
            raise StateUnusable("/var/lib/shoal", "Input/output error")

        monkeypatch.setattr(lab.books("a"), "grant_claims", hang)
        answer = await lab.call("desk", "reserve", claim_id="a", gpus=1)
        assert answer["verdict"] == "busy"
        assert answer["reason"].startswith("no node that answered has 1 GPU free now; a did not answer")


async def test_refusal_reports_that_the_search_gave_up_before_asking_every_node(open_lab, monkeypatch):
    monkeypatch.setattr(search, "MAX_NODES_TO_ASK", 1)
    async with open_lab(a=1, b=1) as lab:

        async def full_disk(*_):
            raise StateUnusable("/var/lib/shoal", "No space left on device")

        for name in "ab":
            monkeypatch.setattr(lab.books(name), "grant_claims", full_disk)
        answer = await lab.call("a", "reserve", claim_id="a", gpus=1)
        assert answer["verdict"] == "busy"
        assert answer["reason"].startswith("the search for 1 GPU gave up before it had asked every node; ")
        assert "No space left on device" in answer["reason"]


@pytest.mark.parametrize(("first_call", "group"), [("reserve", {}), ("reserve", {"copies": 2}), ("claim", {})])
async def test_claim_id_reused_with_other_amounts_is_refused_as_an_id_conflict(open_lab, capsys, first_call, group):
    async with open_lab(desk=8) as lab:
        await lab.call("desk", first_call, claim_id="notebook", gpus=1, **group)
        answer = await lab.call("desk", "reserve", claim_id="notebook", gpus=2, **group)
    assert answer["verdict"] == "busy"
    assert answer["reason"].startswith("refused by desk: this claim id is used for ")
    assert str(NotReserved.of(answer)).count("this claim id") == 1
    assert report_claim_refusal(answer, argparse.Namespace(output="table", wait=0)) == 3
    assert "--wait" not in capsys.readouterr().err

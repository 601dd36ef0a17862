"""The first line of a refusal leads to its cause, and words that the call does not obey are refused."""

import pytest
from shoal.agent.cli.explanation import format_reason_lines
from shoal.agent.errors import UsageError


async def refusal(lab, **wanted):
    answer = await lab.call("a1", "reserve", claim_id="x", **wanted)
    return answer["verdict"], answer["reason"]


async def test_refusal_for_a_missing_label_names_the_label_rather_than_the_resources(open_lab):
    async with open_lab(a1=0) as lab:
        assert await refusal(lab, cpus=1, requirement="imagenet") == (
            "infeasible",
            "no node meets the requirement; a1: requirement not met: imagenet (missing)",
        )
        assert await refusal(lab, cpus=1, options={"same": "row"}) == (
            "infeasible",
            "no node fits; a1: has no label row, which same needs",
        )
        assert (await refusal(lab, cpus=9))[1].startswith("no node can give 9 CPUs; a1: ")


async def test_refusal_names_a_dead_node_before_a_node_restricted_by_only_for(open_lab):
    async with open_lab(a1=0) as lab:
        await lab.add("desk", rack="b", node={"only_for": "desktop"})
        await lab.add("server", rack="b")
        await lab.stop("server")
        await lab.until(lambda: lab["a1"].view.named("server").state.is_gone)
        verdict, reason = await refusal(lab, cpus=1, requirement="rack=b")
        assert verdict == "gone"
        assert reason.startswith("no living node fits; server: dead")


async def test_refused_same_rack_group_lists_how_many_copies_fit_in_each_rack(open_lab):
    async with open_lab() as lab:
        for name, gpus in {"a1": 1, "a2": 1, "b1": 3}.items():
            await lab.add(name, gpus, rack=name[0])
        answer = await lab.call("a1", "reserve", claim_id="x", gpus=1, copies=4, options={"same": "rack"})
        assert answer["reason"].endswith("even when idle; the nearest is rack=b")
        assert answer["explanation"]["places"] == {
            "rack": [{"value": "b", "nodes": 1, "copies": 3}, {"value": "a", "nodes": 2, "copies": 2}]
        }
        assert "copies that fit now by rack\n  b  3\n  a  2" in "\n".join(format_reason_lines(answer, unabridged=False))


async def test_refusal_prints_the_closest_label_values_in_requirement_syntax(open_lab):
    async with open_lab() as lab:
        await lab.add("a1", labels={"os": "linux", "cpu_count": 1, "cuda": 1210, "quiet": True})
        verdict, reason = await refusal(lab, cpus=1, copies=2, options={"same": ["cuda", "quiet"]})
        assert (verdict, reason.rpartition("; ")[2]) == ("infeasible", "the nearest is cuda=12.10, quiet=true")


async def test_node_or_rack_in_the_description_is_refused_unless_the_call_names_a_node(open_lab):
    async with open_lab() as lab:
        await lab.add("a1", rack="a")
        await lab.add("b1", rack="b")

        async def warnings(claim_id, **more):
            task = {"description": "compile on b1 in rack b"}
            return (await lab.call("a1", "reserve", claim_id=claim_id, cpus=1, task=task, **more))["warnings"]

        with pytest.raises(UsageError, match=r"'b1' looks like a need.*'rack b' looks like a need"):
            await warnings("unnamed")
        assert await warnings("named", node="b1") == await warnings("overridden", node="a1") == []

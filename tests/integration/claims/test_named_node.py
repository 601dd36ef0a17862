"""A claim on a named node is judged by that node alone."""

import pytest
from shoal.agent import NotReserved


async def refusal(agent, **wanted):
    with pytest.raises(NotReserved) as refused:
        async with agent.reserve(**wanted):
            pass
    return refused.value


async def test_claim_on_a_dead_named_node_is_refused_with_only_that_nodes_name(open_lab):
    async with open_lab(desk=1, other=1, laptop=1) as lab:
        await lab.stop("laptop")
        await lab.until(lambda: lab["desk"].show("laptop").state == "dead")
        error = await refusal(lab["desk"], node="laptop", gpus=1)
    assert (error.message, error.hint, error.verdict) == ("laptop is dead, and cannot give 1 GPU", None, "gone")


async def test_refusal_for_a_named_node_does_not_mention_other_nodes(open_lab):
    async with open_lab(desk=2, box=1) as lab, lab["desk"].reserve(node="box", gpus=1):
        lab["desk"].set_labels({"shelf": "top"})
        for verdict, wanted in [
            ("busy", {"gpus": 1}),
            ("infeasible", {"gpus": 2}),
            ("infeasible", {"cpus": 1, "require": "shelf=top"}),
            ("infeasible", {"gpus": 2, "options": {"avoid": ["desk"], "fallbacks": ["shelf=top"]}}),
        ]:
            error = await refusal(lab["desk"], node="box", **wanted)
            assert (error.verdict, error.message[:5], error.hint) == (verdict, "box: ", None)
            assert "desk" not in str(error.answer)
        assert "gpu_nvidia" in (await refusal(lab["desk"], node="box", cpus=1, require="gpu_nvida")).hint

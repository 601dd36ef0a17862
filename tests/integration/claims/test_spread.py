"""`find` with the pick `spread`, on real agents."""

import pytest
import trio
from shoal.agent import Client
from shoal.agent.errors import BadArgument
from shoal.placement import Options, Pick


def firsts(shoal, options):
    return {shoal.find_suitable_nodes(limit=1, options=options)[0].name for _ in range(40)}


async def test_find_with_pick_spread_varies_its_order_unless_given_a_seed(open_lab):
    async with open_lab(a=0, b=0, full=0) as lab:
        await lab.call("a", "claim", node="full", claim_id="all", cpus=8)

        def ask():
            with Client(str(lab.folder / "a.sock")) as client, client.replica() as replica:
                kinds = lab["a"], client
                assert [firsts(shoal, {"pick": "spread"}) for shoal in kinds] == [{"a", "b"}] * 2
                assert firsts(replica, {"pick": "spread"}) >= {"a", "b"}
                assert firsts(lab["a"], Options(pick=Pick.SPREAD)) == {"a", "b"}
                seeded = [firsts(shoal, {"pick": "spread", "seed": 7}) for shoal in kinds]
                assert len(set.union(*seeded, firsts(lab["a"], Options(pick=Pick.SPREAD, seed=7)))) == 1
                with pytest.raises(BadArgument, match="no key when `pick`"):
                    client.find(key="actor-1", options={"pick": "spread"})

        await trio.to_thread.run_sync(ask)

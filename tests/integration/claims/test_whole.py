"""Claims on a whole node, and on whole cores."""

import trio


async def is_granted(lab, **wanted):
    return (await lab.call("desk", "reserve", claim_id="other", node="box", check=True, **wanted))["verdict"] == "fits"


async def test_whole_node_waits_for_the_last_claim_and_then_leaves_nothing(open_lab):
    async with open_lab(desk=0, box=2) as lab, trio.open_nursery() as nursery:
        whole = {"claim_id": "whole", "cpus": 2, "gpus": 1, "whole_node": True, "ttl_s": 600}
        claims = []

        async def wait():
            claims.extend((await lab.call("desk", "reserve", wait_s=True, **whole))["claims"])

        await lab.call("box", "claim", claim_id="small", memory="1GiB")
        nursery.start_soon(wait)
        await lab.until(lambda: "whole" in lab.waiting())
        assert not (await lab.call("box", "claim", claim_id="late", cpus=1))["granted"]
        await lab.call("box", "release", claim_id="small")
        await lab.until(lambda: claims)
        (claim,) = claims
        assert (claim["cpus"], claim["gpus"], claim["env"]["OMP_NUM_THREADS"]) == (8, [0], "2")
        assert claim["env"]["CUDA_VISIBLE_DEVICES"] == "0"

        await lab.stop("box")
        await lab.start("box")
        for wanted in ({"cpus": 0.1}, {"memory": "1GiB"}, {"gpus": 0.1}):
            assert not (await lab.call("box", "claim", claim_id="other", **wanted))["granted"]
        repeated = await lab.call("desk", "claim", node="box", **whole)
        assert (repeated["fence"], repeated["gpus"]) == (claim["fence"], [0])


async def test_whole_node_without_gpus_prefers_a_node_that_has_none(open_lab):
    async with open_lab(box=2, desk=0) as lab:
        claims = []
        for claim_id in "ab":
            claims += (await lab.call("box", "reserve", claim_id=claim_id, cpus=1, whole_node=True))["claims"]
        sizes = [(claim["name"], claim["gpus"], claim["env"]["OMP_NUM_THREADS"]) for claim in claims]
        assert sizes == [("desk", [], "8"), ("box", [0, 1], "8")]


async def test_whole_cores_take_the_threads_that_the_node_has_for_them(open_lab):
    async with open_lab(desk=0) as lab:
        await lab.add("box", labels={"cpu_count": 16, "cpu_physical": 8, "cpu_usable_milli": 16000, "ram_mb": 8192})
        for node, cpus in (("desk", 3), ("box", 6)):
            answer = await lab.call("desk", "reserve", claim_id=node, node=node, cpus=3, whole_cores=True)
            assert [(claim["cpus"], claim["env"]["OMP_NUM_THREADS"]) for claim in answer["claims"]] == [(cpus, "3")]
        assert [await is_granted(lab, cpus=cpus, whole_cores=True) for cpus in (5, 6)] == [True, False]

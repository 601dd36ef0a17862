"""A program written against 78ccd073. It asks the agent `gpu-box` of `scene.py` at the socket in its argument."""

import asyncio
import pickle
import sys

from shoal.agent import Client, NotReserved, aio

with Client(sys.argv[1]) as shoal:
    assert [node.name for node in shoal.find(gpus=1, gpu_memory="20GiB", cpus=4)] == ["gpu-box"]
    assert shoal.place({"model": "llama3.1:8b"}).node.name == "gpu-box"
    with shoal.reserve(gpus=0.5, memory="1GiB", require="gpu[vram_mb>=20GiB]", wait=30, note="notebook") as claim:
        assert (claim.node, claim.gpus == claim["gpus"], claim.lost.is_set()) == ("gpu-box", True, False)
        assert claim.environ()["CUDA_VISIBLE_DEVICES"] == claim.env["CUDA_VISIBLE_DEVICES"] == str(claim.gpus[0])
        assert pickle.loads(pickle.dumps(claim)).claim_id == claim.claim_id
        assert sorted(len(gpu["claims"]) for gpu in shoal.gpus()) == [0, 1]
        assert [each["note"] for each in shoal.claims(all=True)] == ["notebook"]

    with shoal.reserve_group(4, gpus=0.5, strategy="pack", wait=30) as claims:
        assert sorted(claim.gpus[0] for claim in claims) == [0, 0, 1, 1]
        try:
            with shoal.reserve(gpus=1):
                sys.exit("there was a third GPU")
        except NotReserved as refusal:
            verdict = refusal.verdict
        assert verdict == "busy"

    with shoal.reserve(cpus=1, node="plain", claim_id="taken-away", wait=30) as claim:
        assert shoal.release("taken-away", node=claim)
        assert claim.lost.wait(30)
        assert claim.lost_reason

    kept = shoal.claim("kept", cpus=2, ttl_s=30)
    with shoal.keep([kept]):
        assert [each["claim_id"] for each in shoal.claims()] == ["kept"]
    assert shoal.claims() == shoal.claims("plain") == []


async def main():
    async with aio.Client(sys.argv[1]) as shoal:
        async with shoal.reserve(gpus=2, wait=True) as claim:
            assert (claim.env["CUDA_VISIBLE_DEVICES"], claim.lost.is_set()) == ("0,1", False)
        assert await shoal.claims() == []


asyncio.run(main())

"""Claims for models among busy GPUs, and with a view that lacks a release."""

import pytest
import trio
from shoal.agent.daemon import parts


def vllm(model, *flags):
    return {"task": {"command": ["vllm", "serve", model, *flags]}, "cpus": 1}


@pytest.fixture
def _no_gossip_of_claims(monkeypatch):
    """Only calls between agents then bring news of claims."""
    monkeypatch.setattr(parts.AgentParts, "publish_usage", lambda *_, **__: None)


async def granted_after_wait(lab, **wanted):
    answers = []

    async def wait():
        answers.append(await lab.call("desk", "reserve", claim_id="model", wait_s=True, **wanted))

    await lab.call("desk", "claim", node="box", claim_id="first", gpus=2)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(wait)
        await lab.until(lambda: "model" in lab.waiting())
        await lab.call("desk", "release", node="box", claim_id="first")
    await lab.call("desk", "release", claim_id="model")
    return answers[0]


async def test_request_too_large_for_any_idle_node_is_refused_at_once_while_gpus_are_busy(open_lab):
    cases = [
        (vllm("Qwen/Qwen3-32B"), "no node can give what the task needs; box: needs 7"),
        (vllm("Qwen/Qwen3-32B", "-tp", "2"), "no node can give what the task needs; box: needs 7"),
        ({"task": {"model": "llama3.3:70b"}, "gpus": 1}, "box: needs 41.7GiB on GPUs, has at most 24GiB"),
        ({"gpus": 1, "gpu_memory": "40G"}, "box: even when idle, GPU memory: needs 40GiB on one GPU, has 24GiB"),
        ({"gpus": 1, "gpu_memory": "40G", "cpus": 1}, "box: even when idle, GPU memory: needs 40GiB"),
    ]
    async with open_lab(box=2) as lab:
        await lab.call("box", "claim", claim_id="first", gpus=2, cpus=8)
        for wanted, reason in cases:
            for wait in (False, True):
                answer = await lab.call("box", "reserve", claim_id="model", wait_s=wait, **wanted)
                assert (answer["verdict"], reason in answer["reason"]) == ("infeasible", True), answer["reason"]
        denied = await lab.call("box", "claim", claim_id="direct", gpus=1, gpu_memory="40G", cpus=1)
        assert denied["reason"].startswith("even when idle, GPU memory: needs 40GiB")


async def test_infeasible_refusal_cites_the_largest_node_even_when_that_node_is_busy(open_lab):
    async with open_lab(small=1, box=2) as lab:
        await lab.call("box", "claim", claim_id="first", gpus=2)
        answer = await lab.call("box", "reserve", claim_id="four", gpus=4)
        assert "; box: even when idle, not enough GPUs: 4 requested, 2 of 2 free" in answer["reason"]


async def test_model_claim_granted_after_waiting_equals_the_claim_granted_on_an_idle_node(open_lab):
    cases = [
        vllm("Qwen/Qwen3-14B", "-tp", "2", "--max-model-len", "8192", "--no-such-flag"),
        {"task": {"model": "qwen2.5:14b"}, "gpus": 1},
        {"task": {"model": "qwen2.5:14b"}, "copies": 2},
        {"task": {"command": ["ollama", "run", "qwen3:32b"]}},
        {"task": {"model": "llama3.1:70b-q6_k"}},
    ]

    def gist(answer):
        amounts = [(claim["gpus"], claim["gpu_memory_mb"], claim["memory_mb"]) for claim in answer["claims"]]
        return amounts, answer["need"], answer["served"], answer["warnings"]

    async with open_lab(desk=0, box=2) as lab:
        for wanted in cases:
            at_once = await lab.call("desk", "reserve", claim_id="idle", **wanted)
            await lab.call("desk", "release", claim_id="idle")
            assert at_once["need"]["way"] in ("one_gpu", "several_gpus", "offload")
            assert gist(await granted_after_wait(lab, **wanted)) == gist(at_once)


@pytest.mark.usefixtures("_no_gossip_of_claims")
@pytest.mark.parametrize("copies", [1, 2])
async def test_model_gets_a_gpu_even_when_a_stale_view_shows_the_gpu_as_claimed(open_lab, copies):
    async with open_lab(desk=0, box=2) as lab:
        await lab.call("box", "claim", claim_id="first", gpus=2)
        await lab.call("desk", "claims", node="box")
        await lab.call("box", "release", claim_id="first")
        assert lab["desk"].view.named("box").gpus_taken
        answer = await lab.call("desk", "reserve", claim_id="model", task={"model": "qwen2.5:32b"}, copies=copies)
        assert (answer["need"]["way"], {claim["name"] for claim in answer["claims"]}) == ("one_gpu", {"box"})


@pytest.mark.usefixtures("_no_gossip_of_claims")
async def test_requesting_node_sees_a_release_that_was_made_on_the_granting_node(open_lab):
    async with open_lab(desk=0, box=2) as lab:
        await lab.call("desk", "reserve", claim_id="job", gpus=2)
        assert lab["desk"].view.named("box").gpus_taken
        await lab.call("box", "release", claim_id="job")
        await lab.until(lambda: not lab["desk"].view.named("box").gpus_taken)

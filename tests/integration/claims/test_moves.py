"""What real agents answer about a model on the CPU, as a supervisor and its queue read it."""

import trio
from shoal.agent.jobs.model.spec import JobTerms
from shoal.agent.jobs.queue.dispatch.prepare_messages import with_cpu_fallback_label
from shoal.agent.supervision.capacity import CapacityFinder
from shoal.agent.supervision.core.values import CapacitySearch

ENGINE = ["llama-server", "-m", "qwen3-8b-q4_k_m.gguf", "-c", "4096"]
SUPERVISED = {"shoal.digest": "d"}


async def test_on_cpu_label_is_set_only_for_a_supervised_model_that_fell_back_to_the_cpu(open_lab):
    async def mark(*flags, labels=SUPERVISED):
        answer = await lab.call("desk", "reserve", claim_id="model", task={"command": [*ENGINE, *flags]}, wait_s=True)
        await lab.call("desk", "release", claim_id="model")
        return (with_cpu_fallback_label(JobTerms(labels=labels), answer["need"]).labels or {}).get("shoal.on_cpu")

    async with open_lab(desk=0) as lab:
        assert [await mark(), await mark("-ngl", "0"), await mark(labels=None)] == ["cpu", None, None]
        await lab.add("box", 1)
        assert await mark() is None


async def test_free_gpu_is_offered_for_a_worker_move_unless_a_request_waits_for_its_node(open_lab):
    def search():
        return CapacityFinder(lab["desk"], {"task": {"command": ENGINE}}).find_free_nodes(
            CapacitySearch(9, is_for_move=True)
        )

    async with open_lab(desk=0, box=2) as lab, trio.open_nursery() as nursery:
        await lab.call("desk", "claim", node="box", claim_id="first", gpus=1)
        assert list(search().names_by_id.values()) == ["box"]
        nursery.start_soon(lambda: lab.call("desk", "reserve", claim_id="large", gpus=2, wait_s=True))
        await lab.until(lambda: not search().names_by_id)
        assert search().no_capacity_reason == "other requests are waiting for the nodes that have a free GPU"
        await lab.call("desk", "release", node="box", claim_id="first")

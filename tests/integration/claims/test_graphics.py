"""Requests for any GPU, in a cluster with real GPUs and the graphics of a Raspberry Pi."""

import contextlib

import pytest
import trio
from shoal.agent.node.record import layers
from shoal.capabilities import DeviceGroup

RTX = DeviceGroup(kind="gpu", vendor="nvidia", model="rtx", vram_mb=24576)
KINDS = {
    "rtx": (RTX,),
    "pair": (RTX, RTX),
    **{
        vendor: (DeviceGroup(kind="gpu", vendor=vendor, unified=True, memory_mb=8192),)
        for vendor in ("broadcom", "intel", "apple", "nvidia", "amd")
    },
}


@pytest.fixture
def home(open_lab, monkeypatch):
    """Opens a lab in which the claim `first` has a GPU of `desk`."""
    monkeypatch.setattr(layers, "simulated_gpus", lambda labels: KINDS.get(labels.get("kind"), ()))

    @contextlib.asynccontextmanager
    async def home(desk="rtx", pi="broadcom"):
        async with open_lab() as lab, trio.open_nursery() as waiters:
            for name, kind in {"desk": desk, "pi": pi}.items():
                await lab.add(
                    name, labels={"kind": kind, "ram_mb": 65536, "cpu_count": 8, "gpu_count": len(KINDS[kind])}
                )
            await lab.call("desk", "claim", claim_id="first", gpus=1, ttl_s=300)
            yield lab, waiters
            waiters.cancel_scope.cancel()

    return home


async def reserve(lab, **wanted):
    answer = await lab.call("pi", "reserve", **{"claim_id": "job", "gpus": 1, "wait_s": True, **wanted})
    return [claim["name"] for claim in answer["claims"]]


async def is_waiting(lab, waiters):
    waiters.start_soon(reserve, lab)
    await lab.until(lambda: lab.waiting() or "pi" in lab.held())
    return "pi" not in lab.held()


@pytest.mark.parametrize("graphics", ["broadcom", "intel"])
async def test_waiting_request_skips_integrated_graphics_and_gets_the_discrete_gpu_when_freed(home, graphics):
    async with home(pi=graphics) as (lab, waiters):
        assert await is_waiting(lab, waiters)
        await lab.call("desk", "release", claim_id="first")
        await lab.until(lab.held)
        assert lab.held() == {"desk": ["job"]}


@pytest.mark.parametrize("vendor", ["apple", "nvidia", "amd"])
async def test_integrated_gpu_that_can_run_models_is_granted_like_a_discrete_gpu(home, vendor):
    async with home(pi=vendor) as (lab, _):
        assert await reserve(lab) == ["pi"]


async def test_integrated_graphics_are_granted_without_wait_when_selected_or_when_a_group_needs_them(home):
    async with home() as (lab, _):
        for wanted in ({"wait_s": 0}, {"requirement": "gpu_count>=1"}, {"node": "pi"}, {"requirement": "kind!=rtx"}):
            assert await reserve(lab, **wanted) == ["pi"], wanted
            await lab.call("pi", "release", claim_id="job")
        await lab.call("desk", "release", claim_id="first")
        assert sorted(await reserve(lab, copies=2)) == ["desk", "pi"]


@pytest.mark.parametrize("event", ["cordon", "worker"])
async def test_waiting_request_takes_integrated_graphics_when_no_discrete_gpu_can_become_free(home, event):
    async with home() as (lab, waiters):
        assert await is_waiting(lab, waiters)
        with contextlib.ExitStack() as stack:
            if event == "cordon":
                await lab.call("desk", "cordon")
            else:
                stack.enter_context(lab["desk"].published("chat", "w", "h:1", claim_id="first"))
            await lab.until(lambda: "pi" in lab.held())
        assert lab.held() == {"desk": ["first"], "pi": ["job"]}


@pytest.mark.parametrize(("desk", "of_worker"), [("rtx", {"cpus": 1}), ("pair", {"gpus": 1})])
async def test_request_keeps_waiting_for_a_discrete_gpu_when_a_worker_holds_only_other_resources(home, desk, of_worker):
    async with home(desk=desk) as (lab, waiters):
        await lab.call("desk", "claim", claim_id="worker", **of_worker)
        with lab["desk"].published("chat", "w", "h:1", claim_id="worker"):
            await lab.until(lambda: lab["pi"].workers("chat"))
            assert await is_waiting(lab, waiters)


async def test_repeated_request_keeps_the_integrated_graphics_that_it_was_granted(home):
    async with home() as (lab, _):
        assert await reserve(lab, wait_s=0) == await reserve(lab) == ["pi"]


async def test_use_of_integrated_graphics_is_decided_by_the_first_satisfiable_requirement(home):
    async with home() as (lab, _):
        any_node = {"options": {"fallbacks": ["has(kind)"]}, "wait_s": 0.1}
        assert await reserve(lab, requirement="kind=none", **any_node) == []
        assert await reserve(lab, requirement="kind!=rtx", **any_node) == ["pi"]

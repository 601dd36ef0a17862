"""When a GPU is busy, as its own node and as the others see it. Amounts are in MiB."""

import attrs
import pytest
import trio
from shoal.agent.node.claims.accounting import CapacitySettings, NodeMeasurement, ResourceAccounting
from shoal.agent.node.claims.claim import Claim
from shoal.agent.node.claims.claim_manager import ClaimManager
from shoal.agent.node.claims.table import ClaimTable
from shoal.agent.node.claims.unclaimed_compute import PAUSE_SECONDS, SETTLE_SECONDS
from shoal.agent.node.claims.usage_section import decode_usage, encode_usage
from shoal.agent.node.clock import Clock
from shoal.agent.node.gpus import GpuDevice
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.capabilities.gpu_check import Condition, GpuUser
from shoal.placement.nodes.node_stock import build_resource_stock

SMALL, LARGE = (DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=mb) for mb in (10_000, 80_000))
UNIFIED = DeviceGroup(kind="gpu", vendor="nvidia", unified=True, memory_mb=120_000)
JOB = Claim(claim_id="a", holder="", uid=0, ttl=60, expires_at=60, fence=1, gpus=[0], gpu_milli=1000)


def computes(mb, pid=7):
    return GpuUser(pid, mb, line=(pid,))


def draws(mb, pid=8, *, also_computes=False):
    return GpuUser(pid, mb, also_computes, line=(pid,), draws=True)


def device(group, load, *processes, unlisted=0, display=False):
    used = unlisted + sum(each.memory_mb or 0 for each in processes)
    return GpuDevice(0, group, used_mb=used, condition=Condition("", False, load, processes, display))


def state(gpu, now=0.0, claims=(), accounting=None):
    accounting, record = accounting or ResourceAccounting(CapacitySettings()), NodeCapabilities({}, [gpu.group])
    accounting.update(ClaimTable(claims), NodeMeasurement(record, None, [gpu]), now)
    (seen,) = build_resource_stock(record, None, decode_usage(encode_usage(accounting.usage))["usage"]).gpus
    assert seen == accounting.stock.gpus[0]
    return seen.state


FREE = {
    "a desktop with browsers": device(SMALL, 0, draws(2000), draws(2500, 9), unlisted=200),
    "a compositor that also computes, with a video": device(SMALL, 70, draws(300, also_computes=True)),
    "a small card's desktop": device(attrs.evolve(SMALL, vram_mb=2000, memory_mb=2000), 0, draws(900)),
    "an empty card that repeats its last load": device(LARGE, 100),
    "a notebook that rests": device(LARGE, 0, computes(7000)),
    "a notebook that rests beside a desktop at its lowest clock": device(SMALL, 35, computes(400), draws(1500)),
    "unknown memory below the limit": device(LARGE, 0, unlisted=7000),
    "AMD's desktop": device(SMALL, 20, unlisted=2500, display=True),
    "a desktop on unified memory": device(UNIFIED, 4, draws(600)),
    "an idle laptop with an APU": device(attrs.evolve(UNIFIED, memory_mb=8500), 3, unlisted=4200, display=True),
}
BUSY = {
    "a small job that an old driver does not list": device(SMALL, 99, unlisted=590),
    "a Vulkan job on a laptop": device(UNIFIED, 95, unlisted=4500, display=True),
    "a small job at full load": device(LARGE, 100, computes(7000)),
    "a tiny job that waits for its data": device(LARGE, 15, computes(300)),
    "a job beside a desktop": device(SMALL, 90, computes(400), draws(1500)),
    "a simulator that computes and draws": device(LARGE, 90, draws(3000, also_computes=True)),
    "a job in another container": device(LARGE, 100, unlisted=7000),
    "graphics with over half": device(SMALL, 0, draws(5100)),
    "a loaded model beside a desktop": device(SMALL, 0, computes(1100), draws(500)),
    "processes whose sizes exceed the total": device(SMALL, 0, computes(1100), draws(900), unlisted=-500),
    "unknown memory at the limit": device(LARGE, 0, unlisted=8000),
    "more than a desktop on AMD": device(SMALL, 0, unlisted=4500, display=True),
    "a model in unified memory": device(UNIFIED, 0, computes(64_000)),
    "a job of unknown size in unified memory": device(UNIFIED, 87, computes(None)),
}


@pytest.mark.parametrize("name", [*FREE, *BUSY])
def test_typical_gpu_usage_patterns_are_classified_as_free_or_busy(name):
    assert state((FREE | BUSY)[name]) == ("free" if name in FREE else "busy")


WORKS, RESTS = device(LARGE, 95, computes(3000)), device(LARGE, 0, computes(3000))


def states(*steps):
    accounting = ResourceAccounting(CapacitySettings())
    return [state(gpu, now, claims, accounting) for now, gpu, *claims in steps]


def test_gpu_stays_busy_while_its_process_pauses_briefly():
    pause = (0, WORKS), (1000, RESTS), (999 + PAUSE_SECONDS, RESTS)
    assert states(*pause, (1200, WORKS), (1300, RESTS)) == ["busy"] * 5
    assert states(*pause, (1000 + PAUSE_SECONDS, RESTS))[-1] == "free"
    assert states(*pause[:2], (1001, device(LARGE, 95)))[-1] == "free"


def test_gpu_load_just_after_a_claim_ends_does_not_mark_the_gpu_as_busy():
    ended = (0, RESTS), (1, WORKS, JOB), (100, WORKS)
    assert states(*ended, (105, RESTS), (200, RESTS)) == ["free", "claimed", "free", "free", "free"]
    assert states(*ended, (100 + SETTLE_SECONDS, WORKS))[-1] == "busy"


def test_gpu_that_was_busy_before_a_short_claim_is_busy_again_afterwards():
    assert states((0, WORKS), (1, WORKS, JOB), (500, WORKS)) == ["busy", "claimed", "busy"]


async def test_gpu_is_published_as_idle_after_the_timeout_without_a_new_measurement(
    machine_with, nursery, autojump_clock
):
    machine, told = machine_with([WORKS]), []
    claims = ClaimManager(None, Clock(), machine)
    claims.now, claims.announcer.on_usage_changed = (
        trio.current_time,
        lambda usage: told.append(usage.gpus[0].is_computing),
    )
    nursery.start_soon(claims.run)
    await trio.sleep(1)
    claims.refresh()
    machine.gpus = [RESTS]
    claims.refresh()
    await trio.sleep(PAUSE_SECONDS + 10)
    assert told == [True, False]


def test_node_lists_its_only_gpu_as_faulty_when_the_gpu_is_lost():
    accounting, lost = (
        ResourceAccounting(CapacitySettings()),
        GpuDevice(0, LARGE, name="H100", condition=Condition("has fallen off"), is_lost=True),
    )
    accounting.update(ClaimTable(), NodeMeasurement(NodeCapabilities(), None, [lost]))
    assert [(gpu.name, gpu.state) for gpu in accounting.stock.gpus] == [("H100", "faulty")]

"""What this node has free as memory is used, devices change and the agent restarts, and when others hear of it."""

import attrs
import pytest
import trio
from shoal.agent.node.claims.accounting import CapacitySettings
from shoal.agent.node.claims.claim import ClaimDenied, ClaimRequest
from shoal.agent.node.claims.claim_manager import ClaimManager
from shoal.agent.node.claims.usage_section import PUBLISH_INTERVAL_SECONDS, UsagePublisher, decode_usage
from shoal.agent.node.clock import Clock
from shoal.agent.node.gpu_owner.machine_share import SharedMachineUsage
from shoal.agent.node.gpus import GpuDevice
from shoal.agent.node.state.directory import StateDirectory
from shoal.capabilities import DeviceGroup
from shoal.placement import Demand
from shoal.placement.resources.usage import Usage

GIB = 1024
CARD = GpuDevice(0, DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=80 * GIB), "GPU-a")
SLICE = GpuDevice(0, DeviceGroup(kind="gpu", vendor="nvidia", vram_mb=10 * GIB, mig=True), "MIG-a", parent="GPU-a")


async def claim(claims, claim_id="a", **amounts):
    return (
        await claims.grant_claims(
            [ClaimRequest(claim_id=claim_id, holder="n", uid=0, ttl=60, demand=Demand(**amounts))]
        )
    )[0]


def available_gib(claims):
    claims.refresh()
    return claims.accounting.stock.pools["memory"].available / GIB


async def test_available_memory_does_not_double_count_memory_that_is_claimed_and_in_use(machine_with, tmp_path):
    machine, state = machine_with(0, {"ram_mb": 64 * GIB}), StateDirectory(tmp_path / "state")
    machine.free_mb = 54 * GIB
    claims = ClaimManager(state, Clock(), machine)
    await claim(claims, memory_mb=30 * GIB)
    assert available_gib(claims) == available_gib(ClaimManager(state, Clock(), machine)) == 24
    machine.free_mb = 24 * GIB
    assert available_gib(claims) == available_gib(ClaimManager(state, Clock(), machine)) == 24
    machine.free_mb = 4 * GIB
    assert available_gib(claims) == 4
    state.close()


async def test_cpus_memory_and_gpus_reserved_in_the_configuration_cannot_be_claimed(machine_with):
    offer = CapacitySettings(reserved={"cpus": 2000, "memory": 8 * GIB}, reserved_gpus=(0,))
    claims = ClaimManager(None, Clock(), machine_with(2, {"cpu_count": 8, "ram_mb": 33 * GIB}), offer)
    for too_much in ({"cpus_milli": 6001}, {"memory_mb": 24 * GIB + 1}, {"gpu_milli": 2000}):
        with pytest.raises(ClaimDenied, match="reserved"):
            await claim(claims, **too_much)
    granted = await claim(claims, cpus_milli=6000, memory_mb=24 * GIB, gpu_milli=1000)
    assert (granted.gpus, granted.env["CUDA_VISIBLE_DEVICES"], granted.env["OMP_NUM_THREADS"]) == ((1,), "1", "6")


@pytest.mark.parametrize(("before", "after"), [(CARD, SLICE), (SLICE, CARD)], ids=["divided", "joined"])
async def test_gpu_and_its_mig_slices_are_never_claimed_at_the_same_time(machine_with, before, after):
    machine, lost = machine_with([before]), []
    claims = ClaimManager(None, Clock(), machine)
    claims.announcer.on_claim_lost = lost.append
    await claim(claims, gpu_milli=1000)
    machine.gpus = [after]
    with pytest.raises(ClaimDenied):
        await claim(claims, "b", gpu_milli=500)
    machine.gone = {before.identity}
    assert (await claim(claims, "b", gpu_milli=500)).gpu_ids == (after.identity,)
    assert (lost, claims.announcer.notices.receive_nowait()) == (["a"], ("n", "a"))


async def test_usage_is_published_only_on_significant_changes(machine_with):
    machine, told = machine_with([CARD], {"ram_mb": 64 * GIB}), []
    claims = ClaimManager(None, Clock(), machine)
    claims.announcer.on_usage_changed = lambda usage: told.append(usage.gpus[0].foreign_mb)
    for used_mb, free_gib in [(4, 60), (900, 10), (8000, 30), (8100, 60), (8200, 60), (8300, 60), (0, 60)]:
        machine.gpus, machine.free_mb = [attrs.evolve(CARD, used_mb=used_mb)], free_gib * GIB
        claims.refresh()
    assert told == [4, 8000, 8200, 0], "8192 MiB is where this card becomes busy"


async def test_node_without_gpus_or_claims_publishes_no_usage_update(machine_with):
    claims = ClaimManager(None, Clock(), machine_with(0, {"ram_mb": 64 * GIB, "cpu_count": 8}))
    claims.refresh()
    assert claims.announcer.usage.serial == 0


async def test_first_usage_change_is_published_at_once_and_later_changes_are_coalesced(nursery, autojump_clock):
    sent = []
    publisher = UsagePublisher(lambda data: sent.append((trio.current_time(), decode_usage(data)["usage"].serial)))
    nursery.start_soon(publisher.run)
    for serial in (1, 2, 3):
        publisher.submit(Usage(serial))
        await trio.sleep(0.01)
    await trio.sleep(1000)
    assert sent == [(0, 1), (pytest.approx(PUBLISH_INTERVAL_SECONDS), 3)]


def test_available_memory_does_not_double_count_a_job_of_another_local_agent(machine_with):
    machine = machine_with(0, {"ram_mb": 64 * GIB})
    machine.free_mb = 24 * GIB
    claims = ClaimManager(None, Clock(), machine)
    assert available_gib(claims) == 24
    claims.machine_share = SharedMachineUsage((("memory", 35 * GIB),), unclaimed_used_mb=10 * GIB)
    assert available_gib(claims) == 19
    assert claims.accounting.stock.when_idle().pools["memory"].available > 60 * GIB, "waiting helps"

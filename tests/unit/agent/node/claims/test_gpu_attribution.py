"""Whose memory is on a GPU. The holder of the claim with the fence N is the process 100 N."""

import attrs
import pytest
from shoal.agent.node.claims.claim import Claim
from shoal.agent.node.claims.gpu_attribution import GpuMemoryAttribution
from shoal.agent.node.gpus import GpuDevice
from shoal.capabilities import DeviceGroup
from shoal.capabilities.gpu_check import Condition, GpuUser
from shoal.placement.resources.stock import unclaimed_use_mb

ANN, BOB, OLLAMA = 1000, 1001, 900


def share(fence, mb, uid=ANN):
    facts = {"claim_id": str(fence), "holder": "", "ttl": 60, "expires_at": 60}
    return Claim(**facts, uid=uid, fence=fence, gpus=[0], gpu_milli=100, gpu_memory_mb=mb)


def process(pid, mb, uid=ANN, below=None, computes=True):
    return GpuUser(pid, mb, computes, uid, (pid, 100 * below.fence) if below else (pid,))


class Card:
    def __init__(self, foreign_mb=0):
        self.owners, self.foreign_mb = GpuMemoryAttribution(), foreign_mb

    def see(self, claims, *processes, unlisted=0, elsewhere=()):
        used = unlisted + sum(each.memory_mb or 0 for each in processes)
        group = DeviceGroup(kind="gpu", vram_mb=80_000)
        for claim in (*claims, *elsewhere):
            self.owners.record_claiming_process(claim, 100 * claim.fence)
        device = GpuDevice(0, group, used_mb=used, condition=Condition(processes=processes))
        self.foreign_mb = self.owners.attribute_gpu_use(
            device, claims, self.foreign_mb, [*claims, *elsewhere]
        ).memory_mb
        return self.foreign_mb


A, B = share(1, 36_000), share(2, 36_000)


@pytest.mark.parametrize("is_still_listed", [True, False])
def test_gpu_memory_left_by_an_ended_job_counts_as_external_use_until_freed(is_still_listed):
    card, short, long = Card(), process(1, 35_000, below=A), process(2, 35_000, below=B)
    assert card.see([A, B], short, long) == 0
    assert (card.see([B], short, long) if is_still_listed else card.see([B], long, unlisted=35_000)) >= 34_000
    assert card.see([B], long) == 0


def test_gpu_memory_of_another_users_process_counts_as_external_use():
    card, colleague, job = Card(), process(7, 5000, BOB), process(1, 20_000, below=A)
    assert [card.see([], colleague), card.see([A], colleague, job), card.see([A], job)] == [5000, 5000, 0]
    assert card.see([A], job, process(8, 9000, BOB)) == 9000
    assert card.owners.peak_mb(A) == 20_000


def test_gpu_memory_beyond_a_jobs_claim_is_not_charged_to_another_claim():
    card = Card()
    assert card.see([A, B], process(1, 30_000, below=A), process(3, 20_000, below=A)) == 14_000
    card.see([A, B], process(1, 1000, below=A))
    assert (card.owners.peak_mb(A), card.owners.peak_mb(B)) == (50_000, None)


@pytest.mark.parametrize(("uid", "peak"), [(0, 30_000), (None, 30_000), (OLLAMA, None)])
def test_gpu_memory_of_a_daemon_is_charged_only_to_a_claim_older_than_the_daemon(uid, peak):
    card = Card()
    card.see([A])
    assert (card.see([A], process(9, 30_000, uid)), card.owners.peak_mb(A)) == (0, peak)
    assert card.see([B], process(9, 30_000, uid)) == 30_000


def test_gpu_memory_of_a_graphics_only_process_is_not_charged_to_a_claim():
    assert Card().see([A], process(9, 500, computes=False)) == 500


def test_gpu_memory_of_another_user_still_counts_as_external_use_after_an_agent_restart():
    assert Card(foreign_mb=5000).see([A], process(7, 5000, BOB), process(1, 20_000)) == 5000


@pytest.mark.parametrize("listed", [(), (process(1, None, below=A),)])
@pytest.mark.parametrize(("before", "used"), [(0, 30_000), (0, 50_000), (5000, 30_000), (5000, 2000), (5000, 0)])
def test_external_gpu_memory_use_is_estimated_when_per_process_sizes_are_unknown(listed, before, used):
    assert Card(before).see([A], *listed, unlisted=used) == unclaimed_use_mb(used, 36_000, before)


@pytest.mark.parametrize("gpus", [[1], []], ids=["another GPU", "no GPU"])
def test_job_is_charged_for_memory_that_it_uses_on_an_unassigned_gpu(gpus):
    card, victim, stray = Card(), attrs.evolve(A, adopted_by=ANN), attrs.evolve(B, gpus=gpus)
    for mb in (20_000, 9000):
        assert card.see([victim], process(2, mb, below=stray), elsewhere=[stray]) == mb
    assert [*card.owners.strays.values()] == [{2: stray.claim_id}]
    assert card.see([victim], process(2, 9000)) == 9000, "it has outlived its claim"
    assert (card.owners.peak_mb(victim), card.owners.peak_mb_on_gpus_outside_claim(victim)) == (None, {})
    assert (card.owners.peak_mb(stray), card.owners.peak_mb_on_gpus_outside_claim(stray)) == (20_000, {0: 20_000})


def test_job_is_not_charged_for_graphics_or_for_a_gpu_that_its_user_claimed_manually():
    card, job = Card(), attrs.evolve(B, gpus=[])
    assert card.see([A], process(2, 20_000, below=job), elsewhere=[job]) == 0
    card.see([], process(3, 30, below=job, computes=False), elsewhere=[job])
    assert card.owners.peak_mb_on_gpus_outside_claim(job) == {}


@pytest.mark.parametrize(("is_own", "desktop_mb"), [(True, 1700), (False, 0)])
def test_desktop_gpu_memory_under_wsl_keeps_its_last_value_while_a_job_runs(is_own, desktop_mb):
    """Otherwise the GPU would look busy even after an eviction."""
    owners, claims = GpuMemoryAttribution(), [A] if is_own else []
    owners.record_claiming_process(A, 100)
    condition = Condition(processes=(process(1, None, below=A),), has_display=True)
    device = GpuDevice(0, DeviceGroup(kind="gpu", vram_mb=80_000), used_mb=7700, condition=condition)
    owners.attribute_gpu_use(attrs.evolve(device, used_mb=1700, condition=Condition(has_display=True)), [], 0)
    assert owners.attribute_gpu_use(device, claims, 1700).graphics_mb == desktop_mb


@pytest.mark.parametrize(
    ("outsider", "foreign_mb"),
    [
        (process(9, 7000, BOB), 7000),
        (process(9, 7000, 1_500_000_000), 7000),
        (process(9, 7000, OLLAMA), 0),
        (process(9, 7000, 61_200), 0),
        (process(9, 7000, BOB)._replace(is_contained=True), 0),
    ],
    ids=["a colleague", "a user of a directory service", "a daemon", "a dynamic user", "a container"],
)
def test_another_persons_program_does_not_hide_behind_a_share_that_is_still_loading(outsider, foreign_mb):
    card = Card()
    card.see([A])
    assert card.see([A], outsider) == foreign_mb

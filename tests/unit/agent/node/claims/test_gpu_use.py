"""What a claim uses of its GPU, and who is blamed. The holder of the claim with the fence N is the process 100 N."""

import random

import attrs
import pytest
from shoal.agent.node.claims.claim import Claim
from shoal.agent.node.claims.gpu_attribution import GpuMemoryAttribution
from shoal.agent.node.claims.gpu_use import GpuUseMeter
from shoal.agent.node.gpus import GpuDevice
from shoal.capabilities import DeviceGroup
from shoal.capabilities.gpu_check import Condition, GpuUser

ANN, BOB, OLLAMA, CARD_MB = 1000, 1001, 900, 80_000


def share(fence, mb, uid=ANN):
    facts = {"claim_id": str(fence), "holder": "", "ttl": 60, "expires_at": 60, "adopted_by": uid}
    return Claim(**facts, uid=uid, fence=fence, gpus=[0], gpu_milli=1000 * mb // CARD_MB, gpu_memory_mb=mb)


def process(pid, mb, *below, uid=ANN, percent=None):
    return GpuUser(pid, mb, True, uid, (pid, *(100 * claim.fence for claim in below)), utilisation=percent)


class Card:
    def __init__(self):
        self.attribution, self.meter, self.foreign_mb, self.now = GpuMemoryAttribution(), GpuUseMeter(), 0, 0
        self.use_of = self.meter.use_of

    def see(self, claims, *processes, percent=None, after_s=5, elsewhere=()):
        self.now += after_s
        for claim in (*claims, *elsewhere):
            self.attribution.record_claiming_process(claim, 100 * claim.fence)
        used_mb = sum(each.memory_mb for each in processes)
        condition = Condition(processes=processes, utilisation=percent)
        device = GpuDevice(0, DeviceGroup(kind="gpu", vram_mb=CARD_MB), used_mb=used_mb, condition=condition)
        unclaimed = self.attribution.attribute_gpu_use(device, claims, self.foreign_mb, [*claims, *elsewhere])
        self.foreign_mb = unclaimed.memory_mb
        return self.meter.sample([device], self.attribution.owners, self.now)


A, B = (attrs.evolve(share(fence, 20_000, uid), granted_at=0.0) for fence, uid in ((1, ANN), (2, BOB)))
WHOLE = attrs.evolve(A, gpu_milli=1000)


def test_job_above_its_share_is_reported_once_and_keeps_its_peak():
    card = Card()
    reported = [card.see([A], process(1, 9000, A), process(2, mb, A)) for mb in (11_000, 15_000, 30_000, 1000)]
    assert reported == [[], [A], [], []]
    assert (card.use_of(A).overuse_mb, card.use_of(A).peak_overuse_mb) == (0, 19_000)


def test_whole_gpu_has_no_share_to_exceed():
    assert Card().see([WHOLE], process(1, 70_000, WHOLE)) == []


@pytest.mark.parametrize("uid", [ANN, 0, None], ids=["the owner's notebook", "a container", "another namespace"])
def test_job_is_neither_blamed_nor_shown_with_a_process_that_is_only_presumed_to_be_its_own(uid):
    card = Card()
    card.see([A], process(9, 50_000, uid=uid))
    card.see([A], process(9, 50_000, uid=uid), process(1, 5000, A))
    assert (card.use_of(A).peak_overuse_mb, card.attribution.peak_mb(A)) == (0, 5000)


def test_job_is_not_blamed_for_a_job_that_it_has_started():
    inner = attrs.evolve(share(3, 0), gpus=[])
    assert Card().see([A], process(1, 50_000, inner, A), elsewhere=[inner]) == []


def test_share_that_others_have_filled_knows_who_for_a_while():
    card, notebook = Card(), process(9, 5000, uid=OLLAMA)
    card.see([], notebook)
    card.see([A, B], notebook, process(1, 55_000, A), process(2, 1000, B, uid=BOB))
    assert card.use_of(B).recent_shortage(card.now) is None, "its 20 000 MiB are still there"
    card.see([A, B], notebook, process(1, 60_000, A), process(2, 1000, B, uid=BOB))
    card.see([A, B], notebook)
    assert card.use_of(B).recent_shortage(card.now) == (0, 15_000, [(A, 60_000)], [notebook])
    assert (card.use_of(A).recent_shortage(card.now), card.use_of(B).recent_shortage(card.now + 60)) == (None, None)


def test_mean_utilisation_weighs_each_sample_by_its_time():
    card = Card()
    assert card.use_of(WHOLE).mean_percent is None
    card.see([WHOLE], process(1, 1, WHOLE), percent=100, after_s=1)
    for _ in range(10):  # Somebody keeps looking.
        card.see([WHOLE], process(1, 1, WHOLE), percent=100, after_s=0.1)
    card.see([WHOLE], process(1, 1, WHOLE), percent=0, after_s=8)
    assert card.use_of(WHOLE).mean_percent == 20


@pytest.mark.parametrize(
    ("processes", "means"),
    [
        ([process(1, 1, A)], (90, 0)),
        ([process(1, 1, A, percent=30), process(3, 1, A, percent=40), process(2, 1, B, percent=0)], (70, 0)),
        ([process(1, 1, A), process(2, 1, B)], (None, None)),
        ([process(9, 1, uid=0, percent=90)], (None, None)),
        ([], (None, None)),
    ],
    ids=["alone", "by process", "no figures by process", "a container of either", "no list of processes"],
)
def test_utilisation_of_a_share_is_that_of_its_processes_or_unknown(processes, means):
    card = Card()
    card.see([A, B], *processes, percent=90)
    assert (card.use_of(A).mean_percent, card.use_of(B).mean_percent) == means
    assert [card.use_of(claim).idle_since is not None for claim in (A, B)] == [mean == 0 for mean in means]


@pytest.mark.parametrize(
    ("claims", "neighbours"),
    [([A, B], [process(2, 1, B, percent=100)]), ([A], [process(9, 1, uid=OLLAMA, percent=100)]), ([A, B], [])],
    ids=["a share", "a foreign program", "a share too short to be seen"],
)
def test_idle_share_does_not_inherit_the_load_of_a_neighbour_that_has_just_left(claims, neighbours):
    card, idle = Card(), process(1, 1, A, percent=0)
    card.see([A], idle, percent=0)
    card.see(claims, idle, *neighbours, percent=100 * len(neighbours))
    card.see([A], idle, percent=100, after_s=4)
    card.see([A], idle, percent=100, after_s=0.1)
    assert (card.use_of(A).mean_percent, card.use_of(A).idle_since) == (0, 5)
    card.see([A], idle, percent=100, after_s=5.9)
    assert card.use_of(A).mean_percent == 50


def test_mean_is_unknown_if_only_the_idle_start_of_a_job_was_measured():
    card = Card()
    card.see([A, B], process(2, 1, B), percent=90, after_s=30)
    card.see([A, B], process(2, 1, B), process(1, 1, A), percent=90)
    assert (card.use_of(A).mean_percent, card.use_of(A).idle_since) == (None, None)


@pytest.mark.parametrize("seed", range(40))
def test_exactly_the_jobs_whose_own_processes_exceed_their_shares_are_blamed(seed):
    """Shares start, grow, shrink and end beside foreign programs of all users, and the agent sometimes restarts."""
    chance, card = random.Random(seed), Card()
    claims, running, true_peaks = [], {}, {}  # `running` maps a pid to its claim, or None, and its process
    for step in range(1, 200):
        match chance.choice(["grant", "end", "start", "start", "foreign", "resize", "resize", "exit", "restart"]):
            case "grant" if len(claims) < 4:
                claims.append(share(step, chance.choice([4000, 10_000, 20_000]), chance.choice([ANN, BOB])))
            case "end" if claims:  # Its processes may linger.
                claims.remove(chance.choice(claims))
            case "start" if claims:
                claim = chance.choice(claims)
                running[-step] = claim, process(-step, chance.randrange(1, 9000), claim, uid=claim.uid)
            case "foreign":
                uid = chance.choice([ANN, BOB, OLLAMA, 0, None])
                running[-step] = None, process(-step, chance.randrange(1, 30_000), uid=uid)
            case "resize" if running:
                claim, old = running[chance.choice([*running])]
                running[old.pid] = claim, old._replace(memory_mb=chance.randrange(1, 25_000))
            case "exit" if running:
                del running[chance.choice([*running])]
            case "restart" if chance.random() < 0.2:
                card.attribution, card.meter, true_peaks = GpuMemoryAttribution(), GpuUseMeter(), {}
        while sum(each.memory_mb for _, each in running.values()) > CARD_MB:
            del running[chance.choice([*running])]

        reported = card.see([*claims], *(each for _, each in running.values()))
        overuse = {
            claim.fence: max(0, sum(p.memory_mb for c, p in running.values() if c is claim) - claim.gpu_memory_mb)
            for claim in claims
        }
        assert reported == [claim for claim in claims if overuse[claim.fence] and not true_peaks.get(claim.fence)]
        for claim in claims:
            true_peaks[claim.fence] = max(true_peaks.get(claim.fence, 0), overuse[claim.fence])
            use = card.meter.use_of(claim)
            assert (use.overuse_mb, use.peak_overuse_mb) == (overuse[claim.fence], true_peaks[claim.fence])
            if shortage := use.recent_shortage(card.now):
                assert all(held_mb > other.gpu_memory_mb for other, held_mb in shortage.overusers)
                assert all(100 * claim.fence not in outsider.line for outsider in shortage.outsiders)

import contextlib
import errno
import itertools
import queue
import threading

import pytest
import trio
import trio.testing
from shoal.agent.errors import StateUnusable
from shoal.agent.node.claims.claim import ClaimDenied, ClaimRequest
from shoal.agent.node.claims.claim_manager import ClaimManager
from shoal.agent.node.clock import Clock
from shoal.agent.node.state.directory import StateDirectory
from shoal.agent.protocol.evictions import EvictionRule
from shoal.placement import Demand
from structlog.testing import capture_logs


class Times:
    def __init__(self):
        self.now = 0.0

    def clock(self, boot="boot 1"):
        return Clock(lambda: 1e9 + self.now, lambda: self.now, lambda: boot)


@pytest.fixture
def times():
    return Times()


@pytest.fixture
def state(tmp_path):
    """Each change replaces the file, as on a slow disk: then calls overlap. `test_store` has the log of changes."""
    made = StateDirectory(tmp_path / "state")
    made.open_change_log = lambda _name, _token: None
    made.save("fence", 1000)  # so that the tests see only the writes of claims
    made.save("claims", {"boot": "boot 1", "fence": 0, "claims": []})
    yield made
    made.close()


class SingleClaims(ClaimManager):
    async def one(self, request, refusal=str):
        return (await self.grant_claims([request], refusal))[0]


@pytest.fixture
def machine(machine_with):
    return machine_with(1)


@pytest.fixture
def claims(state, times, machine):
    return SingleClaims(state, times.clock(), machine)


def asked(claim_id="a", memory_mb=0, any_gpus=0, gpus=(), **fields):
    demand = Demand(memory_mb=memory_mb, gpu_milli=1000 * (any_gpus or len(gpus)), named_gpus=gpus)
    return ClaimRequest(**{"claim_id": claim_id, "holder": "n1", "uid": 0, "ttl": 60.0, "demand": demand, **fields})


async def test_claim_survives_an_agent_restart_but_not_a_reboot(machine, claims, state, times):
    claim = await claims.one(asked(memory_mb=100, any_gpus=1))
    times.now = 10.0
    again = SingleClaims(state, times.clock(), machine)
    assert list(again.ledger) == [claim]
    assert claim.ends_at - again.now() == 50.0
    after = SingleClaims(state, times.clock("boot 2"), machine)
    assert list(after.ledger) == []
    assert (await after.one(asked("b"))).fence > claim.fence


@pytest.mark.parametrize("years", [50, -5])
async def test_claim_keeps_its_remaining_time_after_a_wall_clock_jump(machine, claims, state, times, years):
    """A machine without a clock battery starts in 1970. NTP then sets its clock while a GPU is claimed."""
    await claims.one(asked(any_gpus=1))
    times.now = 10.0
    wall = 1e9 + 10.0 + years * 365 * 86400.0
    again = SingleClaims(state, Clock(lambda: wall, lambda: times.now, boot=lambda: "boot 1"), machine)
    assert [claim.ends_at - again.now() for claim in again.ledger] == [50.0]
    with pytest.raises(ClaimDenied):
        await again.one(asked("b", any_gpus=1))


async def test_cordoned_node_refuses_new_claims_but_accepts_a_repeated_request(claims):
    await claims.one(asked("a", memory_mb=100))
    with pytest.raises(ClaimDenied, match="cordoned"):
        await claims.one(asked("b", memory_mb=100), lambda: "cordoned")
    assert (await claims.one(asked("a", memory_mb=100), lambda: "cordoned")).claim_id == "a"


async def test_only_one_of_several_concurrent_claims_for_the_same_gpu_is_granted(claims):
    got = []

    async def want(claim_id):
        try:
            got.append((await claims.one(asked(claim_id, gpus=(0,)))).claim_id)
        except ClaimDenied:
            got.append("denied")

    async with trio.open_nursery() as nursery:
        for claim_id in "abcd":
            nursery.start_soon(want, claim_id)
    assert sorted(got)[:1] + sorted(got)[1:].count("denied") * ["denied"] == [min(got), *["denied"] * 3]


async def test_concurrent_claims_are_batched_into_at_most_two_disk_writes(claims, state, monkeypatch):
    writes = []
    save = state.save
    monkeypatch.setattr(state, "save", lambda name, value, _: (writes.append(len(value["claims"])), save(name, value)))
    async with trio.open_nursery() as nursery:
        for number in range(20):
            nursery.start_soon(claims.one, asked(str(number)))
    assert len(writes) <= 2
    assert writes[-1] == 20


async def test_claim_is_not_granted_if_the_disk_write_fails(claims, state, monkeypatch):
    def refuse(*_):
        raise StateUnusable("claims.json", "No space left on device", errno.ENOSPC)

    monkeypatch.setattr(state, "save", refuse)
    told = []
    claims.announcer.on_usage_changed = lambda _usage: told.append(claims.claimed_mb)
    with pytest.raises(StateUnusable):
        await claims.one(asked(memory_mb=7))
    assert (list(claims.ledger), told[-2:]) == ([], [7, 0])


class Disk:
    """Refuses to write while `full` is set. With `turn`, each write waits for a release of the semaphore.

    `begun` and `stored` are the claims of the last write that started and of the last one that succeeded.
    """

    full = False
    turn: threading.Semaphore | None = None
    refused = 0
    begun = stored = ()
    _news = trio.Event()

    def __init__(self, save):
        self._save = save

    def write(self, name, value, _is_synced):
        if self.full:
            trio.from_thread.run_sync(self._tell, "refused", self.refused + 1)
            raise StateUnusable("claims.json", "No space left on device", errno.ENOSPC)
        claims = tuple(row["claim_id"] for row in value["claims"])
        trio.from_thread.run_sync(self._tell, "begun", claims)
        assert self.turn is None or self.turn.acquire(timeout=10)
        self._save(name, value)
        trio.from_thread.run_sync(self._tell, "stored", claims)

    def _tell(self, name, value):
        setattr(self, name, value)
        self._news.set()

    async def until(self, holds):
        with trio.fail_after(10):
            while not holds():
                self._news = trio.Event()
                await self._news.wait()


@pytest.fixture
def disk(state, monkeypatch):
    disk = Disk(state.save)
    monkeypatch.setattr(state, "save", disk.write)
    monkeypatch.setattr("shoal.agent.node.claims.claim_manager._MAX_CHECK_INTERVAL_SECONDS", 0.01)
    return disk


async def test_release_on_a_full_disk_is_stored_once_there_is_space(claims, disk, nursery):
    nursery.start_soon(claims.run)
    for claim_id in "ab":
        await claims.one(asked(claim_id, ttl=1e6))
    disk.full = True
    with capture_logs() as logs:
        assert await claims.release("a") is not None
        assert await claims.release("b") is not None
        await disk.until(lambda: disk.refused >= 5)
    assert [line["event"] for line in logs].count("claim.not_stored") == 1
    assert (disk.stored, len(claims.ledger)) == (("a", "b"), 0)
    disk.full = False
    await disk.until(lambda: disk.stored == ())


async def test_claim_is_removed_from_disk_when_its_request_is_cancelled_mid_write(claims, disk, nursery):
    """A write already included this grant when its caller was cancelled."""
    nursery.start_soon(claims.run)
    disk.turn = threading.Semaphore(0)
    for claim_id in "ab":
        nursery.start_soon(claims.one, asked(claim_id, ttl=1e6))
        await trio.testing.wait_all_tasks_blocked()
    with trio.CancelScope() as scope:
        async with trio.open_nursery() as callers:
            callers.start_soon(claims.one, asked("c", ttl=1e6))
            await trio.testing.wait_all_tasks_blocked()
            disk.turn.release()
            await disk.until(lambda: disk.begun == ("a", "b", "c"))
            scope.cancel()
            # The cancelled caller may be the one whose thread writes, and a periodic write may come before it ends.
            disk.turn.release(100)
    await disk.until(lambda: disk.stored == ("a", "b"))
    assert [claim.claim_id for claim in claims.ledger] == ["a", "b"]


async def test_claim_expires_once_its_renewals_stop(machine, nursery, autojump_clock):
    claims = SingleClaims(None, Clock(lambda: 1e9, trio.current_time), machine)
    nursery.start_soon(claims.run)
    ended = trio.Event()
    await claims.one(asked(ttl=30.0, memory_mb=5))
    claims.announcer.on_usage_changed = lambda _usage: None if claims.claimed_mb else ended.set()
    await trio.sleep(20)
    assert (await claims.renew("a", None)).claim_id == "a"
    await trio.sleep(20)
    assert len(claims.ledger) == 1
    await ended.wait()
    assert await claims.renew("a", None) is None
    assert await claims.release("a") is None


@pytest.mark.parametrize("value", [7, {}, {"claims": [{}], "fence": 1, "boot": "boot 1"}, {"claims": 7}])
async def test_malformed_claims_file_is_ignored_with_a_warning(machine, state, times, value):
    state.save("claims", value)
    assert list(ClaimManager(state, times.clock(), machine).ledger) == []
    assert any(event.startswith("state.") for event, _ in state.warnings)


async def test_restored_claim_never_has_more_time_left_than_its_ttl(machine, claims, state, times):
    times.now = 1000.0
    await claims.one(asked(ttl=60.0))
    times.now = 0.0
    again = SingleClaims(state, times.clock(), machine)
    assert [claim.ends_at - again.now() for claim in again.ledger] == [60.0]


async def test_expiry_noticed_during_a_grant_or_renewal_is_logged(claims, times):
    await claims.one(asked("a", memory_mb=100))
    told = []
    claims.announcer.on_usage_changed = lambda _usage: told.append(claims.claimed_mb)
    times.now = 60.0
    with capture_logs() as lines:
        await claims.one(asked("b", memory_mb=30))
    assert [(line["event"], line["claim"]) for line in lines] == [("claim.expired", "a"), ("claim.granted", "b")]
    assert told[0] == 0
    times.now = 120.0
    with capture_logs() as lines:
        assert await claims.renew("b", None) is None
    assert [line["event"] for line in lines] == ["claim.expired"]


async def test_granted_denied_released_and_expired_claims_are_counted(claims, times):
    for name in "abc":
        await claims.one(asked(name, any_gpus=0, ttl=10.0))
    await claims.one(asked("a", ttl=10.0))
    with pytest.raises(ClaimDenied):
        await claims.one(asked("d"), lambda: "too little memory")
    await claims.release("a")
    await claims.release("nobody's")
    times.now = 10.0
    assert await claims.renew("b", None) is None
    assert claims.outcomes.counts == {"granted": 3, "denied": 1, "released": 1, "expired": 2}


@pytest.fixture
def slow_disk(claims, state, monkeypatch):
    """Returns a block in which a write is under way, so that all further writes wait. The block gets a nursery."""
    save, done = state.save, threading.Event()

    @contextlib.asynccontextmanager
    async def slow_disk():
        monkeypatch.setattr(state, "save", lambda *args: done.wait(20) and save(*args))
        async with trio.open_nursery() as nursery:
            await begin(nursery, claims.one, asked("other"))
            yield nursery
            done.set()

    return slow_disk


async def begin(nursery, call, *args):
    nursery.start_soon(call, *args)
    await trio.testing.wait_all_tasks_blocked()


async def test_retried_claim_request_keeps_its_gpu_when_the_original_request_is_cancelled(claims, slow_disk):
    async with slow_disk() as others, trio.open_nursery() as killed:
        await begin(killed, claims.one, asked(any_gpus=1))
        await begin(others, claims.one, asked(any_gpus=1))
        killed.cancel_scope.cancel()
    with pytest.raises(ClaimDenied):
        await claims.one(asked("b", any_gpus=1))


async def test_a_cancelled_renewal_does_not_revive_a_released_claim(claims, slow_disk):
    await claims.one(asked(any_gpus=1))
    async with slow_disk() as others, trio.open_nursery() as killed:
        await begin(killed, claims.renew, "a", None)
        await begin(others, claims.release, "a")
        await begin(others, claims.one, asked("b", any_gpus=1))
        killed.cancel_scope.cancel()
    assert [claim.claim_id for claim in claims.ledger if claim.gpus] == ["b"]


@pytest.mark.parametrize("is_answered", [True, False])
async def test_a_renewal_that_waits_for_the_disk_does_not_undo_a_cancellation(claims, slow_disk, is_answered):
    await claims.one(asked(grace_s=30.0, graceful=True))
    async with slow_disk() as others, trio.open_nursery() as killed:
        await begin(others if is_answered else killed, claims.renew, "a", 100.0)
        await begin(others, claims.cancel, claims.ledger.get("a"))
        killed.cancel_scope.cancel()
    claim = claims.ledger.get("a")
    assert (claim.is_cancelled, claim.ends_at - claims.now(), claim.ttl) == (True, 30.0, 100.0 if is_answered else 60.0)


@pytest.mark.parametrize("stored", [*itertools.product([False, True], repeat=3)], ids=str)
@pytest.mark.parametrize("calls", [*itertools.product(["claim", "renew"], repeat=2)], ids="-".join)
async def test_ledger_matches_the_last_successful_response_of_overlapping_calls(
    claims, state, monkeypatch, calls, stored
):
    """Each call begins during the write of the one before. Without any answer, nothing stays reserved."""
    answers, begun, results = [], threading.Semaphore(0), queue.Queue()

    def save(*_):
        begun.release()
        if not results.get(timeout=20):
            raise StateUnusable("claims.json", "No space left on device", errno.ENOSPC)

    async def ask(call, ttl):
        with contextlib.suppress(StateUnusable):
            answers.append(await (claims.renew("a", ttl) if call == "renew" else claims.one(asked())))

    monkeypatch.setattr(state, "save", save)
    async with trio.open_nursery() as nursery:
        await begin(nursery, ask, "claim", None)
        for call, ttl, is_stored in zip((*calls, None), (100.0, 200.0, None), stored, strict=True):
            assert await trio.to_thread.run_sync(lambda: begun.acquire(timeout=20))
            if call:
                await begin(nursery, ask, call, ttl)
            results.put(is_stored)
    # The third call begins after the answer to the first. A claim that was stored can be requested again without the
    # disk, but not be renewed for longer.
    answered = stored[0] + stored[1] + (stored[2] or (stored[0] and calls[1] == "claim"))
    assert (len(answers), list(claims.ledger)) == (answered, answers[-1:])
    assert claims.outcomes.counts["granted"] == any(stored)


@pytest.mark.parametrize("was_granted", [False, True])
async def test_request_cancelled_during_its_disk_write_leaves_the_ledger_unchanged(
    claims, state, monkeypatch, was_granted
):
    before = [await claims.one(asked())] if was_granted else []
    with trio.CancelScope() as scope:
        monkeypatch.setattr(state, "save", lambda *_: trio.from_thread.run_sync(scope.cancel))
        await claims.one(asked())
    assert list(claims.ledger) == before


@pytest.mark.parametrize("left", ["an older file", "an empty file"])
async def test_fencing_tokens_keep_increasing_after_a_power_loss(tmp_path, times, machine, left):
    """The file of the claims is not synced, so the disk may have any earlier state of it."""
    state = StateDirectory(tmp_path / "new")
    claims = SingleClaims(state, times.clock(), machine)
    await claims.one(asked("a"))
    older = state.file_path("claims").read_bytes()
    last = await claims.one(asked("b"))
    state.file_path("claims").write_bytes(older if left == "an older file" else b"")
    assert (await SingleClaims(state, times.clock("boot 2"), machine).one(asked("c"))).fence > last.fence
    state.close()


async def job_without_grace(claims):
    await claims.one(asked(handover="secret", grace_s=0.0))
    claims.adopt("a", "secret", 0)
    return claims.ledger.get("a")


@pytest.mark.parametrize("rule", list(EvictionRule))
async def test_keeper_of_a_job_without_grace_can_learn_of_its_eviction(claims, rule):
    await claims.cancel(await job_without_grace(claims), "was evicted", rule)
    assert claims.ledger.get("a").is_cancelled
    assert claims.outcomes.cancellation_of("a") == ("was evicted", rule.outcome)


async def test_cancellation_of_an_evicted_job_without_grace_is_final(claims):
    await claims.cancel(await job_without_grace(claims), "was evicted", EvictionRule.PREEMPTIBLE)
    await claims.cancel(claims.ledger.get("a"), "was cancelled by root@box")
    assert claims.outcomes.cancellation_of("a") == ("was cancelled by root@box", "")

"""Changes go to a log between two writes of the whole ledger. A restart must find the same claims either way."""

import errno
import itertools
import os
import random
import shutil
import threading
import time

import attrs
import pytest
import trio
from shoal.agent.errors import StateUnusable
from shoal.agent.node.claims import store
from shoal.agent.node.claims.claim import ClaimDenied, ClaimRequest
from shoal.agent.node.claims.claim_manager import ClaimManager
from shoal.agent.node.clock import Clock
from shoal.agent.node.state.directory import StateDirectory
from shoal.placement import Demand


@pytest.fixture
def state(tmp_path):
    made = StateDirectory(tmp_path / "state")
    yield made
    made.close()


@pytest.fixture
def start(state, machine_with):
    return lambda boot="boot": ClaimManager(state, Clock(lambda: 1e9, lambda: 0.0, lambda: boot), machine_with(2))


@pytest.fixture
def log(state):
    return state.path / "claims.changes"


async def grant(claims, *ids, gpu_milli=0):
    demand = Demand(memory_mb=1, gpu_milli=gpu_milli)
    for claim_id in ids:
        await claims.grant_claims([ClaimRequest(claim_id=claim_id, holder="n1", uid=0, ttl=60.0, demand=demand)])


def refuse(*_):
    raise StateUnusable("claims.json", "No space left on device", errno.ENOSPC)


def ids(claims):
    return "".join(claim.claim_id for claim in claims.ledger)


def in_file(state):
    return "".join(row["claim_id"] for row in state.load("claims")["claims"])


@pytest.mark.parametrize("seed", range(5))
async def test_a_restart_after_any_change_finds_the_same_ledger(start, seed):
    chance, claims = random.Random(seed), start()
    for _ in range(80):
        claim_id, action = chance.choice("abcde"), chance.randrange(8)
        if action < 3:
            try:
                await grant(claims, claim_id, gpu_milli=chance.choice((0, 500, 1000)))
            except ClaimDenied:
                continue
        elif action < 5:
            await claims.release(claim_id)
        else:
            await claims.renew(claim_id, chance.choice((30.0, 90.0)))
        again = start()
        assert (list(again.ledger), again.ledger.fence) == (list(claims.ledger), claims.ledger.fence)
        claims = again if action == 7 else claims


async def test_id_of_a_released_claim_is_remembered_after_a_restart(start):
    await grant(claims := start(), *"ab")
    await claims.release("b")
    assert "b" in start().outcomes.ended_ids


async def test_full_ledger_snapshot_is_written_periodically_and_on_close(start, state, log, nursery, monkeypatch):
    """Release 0.1 reads only that file."""
    monkeypatch.setattr("shoal.agent.node.claims.claim_manager._MAX_CHECK_INTERVAL_SECONDS", 0.01)
    await grant(claims := start(), *"ab")
    assert in_file(state) == "a"
    claims.close()
    assert (in_file(state), len(log.read_bytes().splitlines())) == ("ab", 1)
    await grant(claims, "c")
    nursery.start_soon(claims.run)
    with trio.fail_after(10):
        while in_file(state) != "abc":  # noqa: ASYNC110
            await trio.sleep(0.01)


async def test_change_log_of_an_older_snapshot_is_not_replayed(start, state, log):
    """The agent was killed between the two, or an earlier release has run since."""
    await grant(claims := start(), *"ab")
    earlier = log.read_bytes()
    await claims.release("b")
    claims.close()
    log.write_bytes(earlier)
    assert (ids(start()), state.warnings) == ("a", [])
    state.save("claims", {"boot": "boot", "fence": 9, "claims": []})
    assert ids(start()) == ""


@pytest.mark.parametrize("damage", [lambda text: text[:-20], lambda text: text.replace(b'"c"', b'"x"')])
async def test_damaged_change_log_line_is_reported_and_its_fencing_token_is_not_reused(start, state, log, damage):
    await grant(claims := start(), *"abc")
    log.write_bytes(damage(log.read_bytes()))
    again = start()
    assert ids(again) == "ab"
    assert state.warnings == [("state.changes_lost", {"file": str(log), "why": "line 3 is invalid"})]
    assert again.ledger.fence >= claims.ledger.fence


@pytest.mark.parametrize(
    "damage",
    [
        lambda log: log.write_bytes(b"z" + log.read_bytes()[1:]),
        lambda log: log.write_bytes(b""),
        lambda log: log.unlink(),
        lambda log: log.with_suffix(".json").unlink(),
    ],
)
async def test_missing_or_unusable_change_log_is_reported_as_lost_changes(start, state, log, damage):
    await grant(claims := start(), *"abc")
    damage(log)
    assert start().ledger.fence >= claims.ledger.fence
    assert [event for event, _ in state.warnings] == ["state.changes_lost"]


@pytest.mark.parametrize("damaged", ["claims.json", "claims.changes"])
async def test_damaged_claims_file_pauses_new_grants_unless_the_machine_rebooted(state, machine_with, damaged):
    def start(wall, uptime, boot="boot"):
        return ClaimManager(state, Clock(lambda: wall, lambda: uptime, lambda: boot), machine_with(2))

    now = time.time()
    await grant(start(now, 1000.0), *"abc")
    assert not start(now, 1000.0).paused_until
    os.truncate(state.path / damaged, 30)
    paused = start(now + 10, 1010.0)
    assert paused.paused_until == pytest.approx(now + 10 + store.GRANT_PAUSE_SECONDS)
    paused.close()
    assert start(now + 30, 1030.0).paused_until == pytest.approx(paused.paused_until, abs=0.01)
    os.truncate(state.path / damaged, 30)
    assert not start(now + 500, 20.0, "next").paused_until


async def test_claim_whose_gpu_disappeared_is_not_restored_after_a_restart(start, monkeypatch):
    await grant(claims := start(), "a", gpu_milli=1000)
    monkeypatch.setattr(claims._machine, "gpu_is_gone", lambda _: True)
    claims.refresh()
    assert ids(start()) == ""


async def test_a_full_disk_allows_renewals_only_up_to_the_stored_ttl(start, state, monkeypatch):
    await grant(claims := start(), "a")
    with monkeypatch.context() as patch:
        patch.setattr(state, "append_change", lambda *_: False)
        patch.setattr(state, "save", refuse)
        for ttl in (None, 60.0, 10.0, 50.0):
            assert (await claims.renew("a", ttl)).ttl == (ttl or 60.0)
        with pytest.raises(StateUnusable):
            await claims.renew("a", 500.0)
        assert (await claims.renew("a", None)).ttl == 50.0
        await grant(claims, "a")
        with pytest.raises(StateUnusable):
            await grant(claims, "b")
    claims.close()
    assert [claim.ends_at - again.now() for again in (claims, start()) for claim in again.ledger] == [50.0, 50.0]


async def test_a_longer_ttl_that_was_stored_can_be_renewed_on_a_full_disk(start, state, monkeypatch):
    await grant(claims := start(), "a")
    await claims.renew("a", 500.0)
    monkeypatch.setattr(state, "append_change", lambda *_: False)
    monkeypatch.setattr(state, "save", refuse)
    assert [(await claims.renew("a", 500.0)).ttl for _ in range(2)] == [500.0, 500.0]


async def test_a_ttl_that_a_shorter_one_has_replaced_on_disk_is_refused_on_a_full_disk(start, state, monkeypatch):
    await grant(claims := start(), *"ab")
    await claims.renew("a", 10.0)
    monkeypatch.setattr(state, "append_change", lambda *_: False)
    monkeypatch.setattr(state, "save", refuse)
    await claims.release("b")
    with pytest.raises(StateUnusable):
        await claims.renew("a", 60.0)


async def test_agent_without_a_state_directory_forgets_the_ttls_of_ended_claims(machine_with):
    claims = ClaimManager(None, Clock(lambda: 1e9, lambda: 0.0, lambda: "boot"), machine_with(2))
    for claim_id in "abc":
        await grant(claims, claim_id)
        await claims.renew(claim_id, 60.0)
        await claims.release(claim_id)
    assert not claims._writes._stored_ttls


async def test_a_time_limit_is_extended_only_if_that_can_be_stored(start, state, monkeypatch):
    claims = start()
    request = ClaimRequest(claim_id="a", holder="n1", uid=0, ttl=60.0, demand=Demand(memory_mb=1), time_s=40)
    (claim,) = await claims.grant_claims([request])
    extended = attrs.evolve(claim, time_s=100, limit_at=claim.limit_at + 60)
    with monkeypatch.context() as patch:
        patch.setattr(state, "append_change", lambda *_: False)
        patch.setattr(state, "save", refuse)
        with pytest.raises(StateUnusable):
            await claims.extend_time_limit(extended)
    assert claims.ledger.get("a") == claim
    await claims.extend_time_limit(extended)
    assert start().ledger.get("a").time_s == 100


async def test_change_log_is_discarded_without_a_warning_after_a_reboot(start, state, log):
    await grant(claims := start(), *"abc")
    log.write_bytes(bytes(100))
    again = start("next boot")
    assert (ids(again), state.warnings) == ("", [])
    assert again.ledger.fence >= claims.ledger.fence


@pytest.mark.parametrize(("then", "now", "kept"), [("1", "2", ""), ("1", "1", "ab"), ("", "1", "ab"), ("1", "", "ab")])
async def test_claims_are_dropped_when_the_containers_boot_id_changes(start, monkeypatch, then, now, kept):
    monkeypatch.setenv("SYSTEM_BOOT_ID", then)
    await grant(start(), *"ab")
    monkeypatch.setenv("SYSTEM_BOOT_ID", now)
    assert ids(start()) == kept


async def test_claims_survive_a_restart_although_the_change_log_was_deleted_while_running(start, log):
    await grant(claims := start(), *"ab")
    log.unlink()
    await grant(claims, "c")
    assert ids(start()) == "abc"


async def test_partially_written_log_entry_grants_no_claim(start, state, monkeypatch):
    await grant(claims := start(), *"ab")
    write = os.write
    with monkeypatch.context() as patch:
        patch.setattr(os, "write", lambda handle, data: write(handle, data[:50]))
        patch.setattr(state, "save", refuse)
        with pytest.raises(StateUnusable):
            await grant(claims, "c")
    assert (ids(start()), ids(claims), state.warnings) == ("ab", "ab", [])
    await grant(claims, *"de")
    assert ids(start()) == "abde"


async def test_log_appends_move_to_a_thread_after_a_disk_stall(start, state, monkeypatch):
    monkeypatch.setattr(store, "_STALL_SECONDS", -1)
    monkeypatch.setattr(store, "_preemption_count", int)
    await grant(claims := start(), *"ab")
    append, threads = state.append_change, []
    monkeypatch.setattr(state, "append_change", lambda *line: threads.append(threading.get_ident()) or append(*line))
    await grant(claims, *"cd")
    await claims.release("a")
    assert len(threads) == 3
    assert threading.get_ident() not in threads
    assert (in_file(state), ids(start())) == ("a", "bcd")


async def test_slow_write_caused_by_a_busy_cpu_is_not_treated_as_a_disk_stall(start, monkeypatch):
    monkeypatch.setattr(store, "_STALL_SECONDS", -1)
    monkeypatch.setattr(store, "_preemption_count", itertools.count().__next__)
    await grant(claims := start(), *"ab")
    monkeypatch.delattr(trio.to_thread, "run_sync")
    await grant(claims, "c")
    assert ids(start()) == "abc"


async def test_interval_between_ledger_snapshots_grows_with_the_number_of_claims(start, state, monkeypatch):
    monkeypatch.setattr(store, "_SNAPSHOT_PAUSE_SECONDS_PER_CLAIM", 100)
    await grant(claims := start(), *"ab")
    await claims._store.write_snapshot_if_due()
    assert in_file(state) == "a"
    monkeypatch.setattr(store, "_SNAPSHOT_PAUSE_SECONDS_PER_CLAIM", 0)
    await claims._store.write_snapshot_if_due()
    assert in_file(state) == "ab"


async def test_renewals_blocked_by_a_snapshot_write_resume_together(start):
    await grant(claims := start(), *(names := "abcdefghijklmnopqrst"))
    renewed, turns = [], 0

    async def renew(claim_id):
        renewed.append(await claims.renew(claim_id, 500.0))

    async with trio.open_nursery() as nursery:
        for claim_id in names:
            nursery.start_soon(renew, claim_id)
        await claims._store.write(whole=True)
        while len(renewed) < len(names):
            turns += 1
            await trio.lowlevel.checkpoint()
    assert turns <= 3
    assert {claim.ends_at - claims.now() for claim in start().ledger} == {500.0}


async def test_change_whose_write_was_cancelled_is_stored_by_the_next_write(start, monkeypatch):
    monkeypatch.setattr(store, "_STALL_SECONDS", -1)
    monkeypatch.setattr(store, "_preemption_count", int)
    await grant(claims := start(), *"ab")

    async def cancelled(*_, **__):
        scope.cancel()
        await trio.lowlevel.checkpoint()

    with monkeypatch.context() as patch, trio.CancelScope() as scope:
        patch.setattr(trio.to_thread, "run_sync", cancelled)
        await claims.release("a")
    await grant(claims, "c")
    assert ids(start()) == "bc"


async def test_change_log_is_not_used_without_a_boot_id(start, state, log):
    await grant(start(""), *"ab")
    assert (in_file(state), log.exists()) == ("ab", False)


async def test_claims_in_the_change_log_survive_the_deletion_of_the_state_directory(start, state):
    claims = start()
    await grant(claims, "a", "b")
    shutil.rmtree(state.path)
    state.restore_if_deleted()
    await claims._store.write_snapshot_if_due()
    assert ids(start()) == "ab"

    shutil.rmtree(state.path)
    await grant(claims, "c")
    assert ids(start()) == "abc"

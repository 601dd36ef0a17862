"""Stores the ledger (this node's table of claims) on disk, as a snapshot file and a log of later changes.

A new claim is first added to the ledger in memory, so that the next request sees the claim. The claim is then written
to disk, and only then does the requester get a response. So a resource is never granted twice, even after `kill -9`:
the only claims that can be lost are those that no requester has been told about.

Each change is appended to the change log (`state/change_log`). The event loop does that directly, which is twenty times
quicker than using a thread. While the disk is slow, a thread appends instead. A thread writes a new snapshot some
seconds later, or at once if an append fails. Changes that arrive while a thread is writing are stored together in the
next write (group commit).

A reboot ends all claims, so these two files are not synced to disk. But the claims' fencing tokens (`fence`) must keep
growing even after a loss of power. So a separate, synced file reserves a block of tokens in advance.
"""

from __future__ import annotations

import contextlib
import math
import os
import resource
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import attrs
import trio

from ....placement.resources.usage import MAX_CLAIMS
from ...errors import StateUnusable
from ...log import Log
from ..clock import Clock
from ..state.change_log import LoggedChanges
from ..state.directory import DATA_LOSS_EVENTS, StateDirectory, load_checked
from ..state.threads import write_in_thread
from .claim import Claim
from .ledger import ClaimLedger

log: Log = Log("shoal.claims")

_CLAIMS = "claims"
_FENCE_FILE = "fence"
# The number of fencing tokens that are reserved on disk at a time, so that a grant rarely needs an fsync.
_FENCES_PER_RESERVATION = 1000
# If appending to the change log takes longer than this, the disk counts as stalling. Writes then run in a thread for a
# while, so that they do not block the event loop and gossip.
_STALL_SECONDS = 0.1
_USE_THREAD_AFTER_STALL_SECONDS = 600.0
# The pause between two snapshots of all claims, in seconds per claim. More claims take longer to write, so a pause that
# grows with their number keeps the fraction of time spent on writing constant.
_WHOLE_SECONDS = 0.05
# Seconds for which no claim is granted after the stored claims were lost. The value equals the default lease duration.
# Within that time, the programs that held the lost claims try to renew them, notice the loss, and stop their work.
GRANT_PAUSE_SECONDS = 60.0


class StoredClaims(NamedTuple):
    """The state that is saved in the claims file.

    - `ledger` is the table of active claims.
    - `unclaimed_use_mb` holds the MiB of main memory and of each GPU's memory that are in use without a claim.
    - `ended_ids` holds the ids of the claims that ended most recently.
    - `paused_until` is the time until which nothing is granted, because stored claims were lost and their jobs may
      still be running.
    """

    ledger: ClaimLedger
    unclaimed_use_mb: Mapping[str, int]
    ended_ids: Sequence[str]
    paused_until: float = 0.0


class ClaimStore:
    """Saves this node's claims as a snapshot file plus a log of later changes, and loads them after a restart.

    The callback `contents` returns the current state to save.
    """

    def __init__(self, state: StateDirectory | None, clock: Clock, contents: Callable[[], StoredClaims]) -> None:
        self._state = state
        self._clock = clock
        self._get_contents = contents
        self._write_finished: trio.Event | None = None
        """An event that is set when the running write finishes; None if no thread is writing.

        An event wakes all waiting tasks at once, whereas a lock would wake only one in each pass of the event loop.
        """
        self._revision = self._stored_revision = 0
        self._unstored: dict[int, Claim] = {}
        self._ids: set[str] | None = None
        """The ids of the claims on disk. None if unknown, in which case the next write stores all claims anew."""
        self._ended: Sequence[str] = ()
        self._has_log_entries = False
        self._stalled_at = self._last_snapshot_at = -math.inf
        self._highest_reserved_fence = 0
        """The highest claim serial number that is reserved on disk. More must be reserved before it is exceeded."""
        self._logged_error = ""
        """The last error that `write_or_log` has logged. It is kept so that a repeated error is logged only once."""

    @property
    def needs_rewrite(self) -> bool:
        """True if the snapshot file of all claims is outdated, even if the change log has the missing changes."""
        return self._state is not None and (self._has_log_entries or self._stored_revision < self._revision)

    async def rewrite_if_due(self) -> None:
        """Writes a new snapshot of all claims, if the snapshot on disk is outdated.

        The write is postponed if the change log already has all changes and the last snapshot is recent.
        """
        is_recent = time.monotonic() < self._last_snapshot_at + _WHOLE_SECONDS * len(self._ids or ())
        if self.needs_rewrite and (self._stored_revision < self._revision or not is_recent):
            await self.write_or_log(whole=True)

    def mark_dirty(self) -> None:
        """Marks the data on disk as outdated, so that a later write stores the current claims."""
        self._revision += 1

    def write_if_quick(self) -> None:
        """Appends the latest changes to the change log at once, if that is possible without a thread.

        Otherwise the changes are stored later, by the periodic call of `rewrite_if_due`.
        """
        self.mark_dirty()
        if self._state is not None and self._write_finished is None:
            self._try_append_changes(self._state)

    async def write_or_log(self, *, whole: bool = False) -> None:
        """Stores the current claims, and logs a failure instead of raising it. A failed write is retried later."""
        try:
            await self.write(whole=whole)
            self._logged_error = ""
        except StateUnusable as error:
            if error.message != self._logged_error:
                self._logged_error = error.message
                log.warning("claim.not_stored", error=error.message, hint="the write is repeated until it succeeds")

    async def write(self, *, whole: bool = False) -> None:
        """Stores the current claims, and returns when that is done. Raises StateUnusable if the write fails.

        With `whole`, the file of all claims is rewritten. Otherwise, if possible, only the changes are appended to the
        change log.
        """
        if self._state is None:
            return
        self.mark_dirty()
        wanted = self._revision
        while self._write_finished is not None and self._stored_revision < wanted:
            await self._write_finished.wait()
        if self._stored_revision >= wanted or (not whole and self._try_append_changes(self._state)):
            return
        self._write_finished = written = trio.Event()
        try:
            revision, ids = self._revision, self._ids
            change = None if whole else self._take_changes_as_log_entry()
            if change is None or not await write_in_thread(self._state.append_change, _CLAIMS, change):
                revision, contents, change = self._revision, self._get_contents(), None
                ids, self._ids, self._ended = {claim.claim_id for claim in contents.ledger}, None, contents.ended_ids
                self._unstored.clear()
                await write_in_thread(self._save_snapshot, self._state, self._encode_snapshot(contents))
                self._last_snapshot_at = time.monotonic()
            self._stored_revision, self._ids, self._has_log_entries = revision, ids, change is not None
        finally:
            self._write_finished = None
            written.set()

    def close(self) -> None:
        """Writes a final snapshot of all claims, in case the agent is next started with an older release of shoal.

        Older releases read only the snapshot, and would miss changes that are only in the change log.
        """
        if self._state is not None and self.needs_rewrite:
            with contextlib.suppress(StateUnusable):
                self._save_snapshot(self._state, self._encode_snapshot(self._get_contents()))

    def _try_append_changes(self, state: StateDirectory) -> bool:
        """Stores the changes since the last write, without a thread. Returns False if that is not possible."""
        ids, began, preemptions = self._ids, time.monotonic(), _preemption_count()
        change = (
            None if began - self._stalled_at < _USE_THREAD_AFTER_STALL_SECONDS else self._take_changes_as_log_entry()
        )
        if change is None or not state.append_change(_CLAIMS, change):
            return False
        # If the process was preempted during a slow append, the cause may be a busy CPU, so do not blame the disk.
        if time.monotonic() - began > _STALL_SECONDS and _preemption_count() == preemptions:
            self._stalled_at = began
        self._stored_revision, self._ids, self._has_log_entries = self._revision, ids, True
        return True

    def _take_changes_as_log_entry(self) -> dict[str, Any] | None:
        """Returns the unstored changes as one entry for the change log; None if all claims must be written anew.

        When it returns an entry, it sets `_ids` (the ids of the claims on disk) to None. The caller sets `_ids` again
        once the entry is stored. So if the append fails, `_ids` stays None, and the next write stores all claims.
        """
        (ledger, foreign, ended, _), ids = self._get_contents(), self._ids
        if ids is None or ledger.fence > self._highest_reserved_fence:
            return None
        active = {claim.claim_id: claim.to_plain() for claim in self._unstored.values() if ledger.is_active(claim)}
        gone = {claim.claim_id for claim in self._unstored.values() if not ledger.is_active(claim)} & ids
        ids -= gone
        ids.update(active)
        change = {"fence": ledger.fence, "claims": list(active.values()), "gone": sorted(gone), "foreign": foreign}
        change |= {} if ended == self._ended else {"ended": ended}
        self._unstored.clear()
        self._ids, self._ended = None, ended
        return change

    def _encode_snapshot(self, contents: StoredClaims) -> dict[str, Any]:
        return {
            **self._clock.boot_ids,
            "zero": self._clock.zero,
            "fence": contents.ledger.fence,
            "claims": [claim.to_plain() for claim in contents.ledger],
            "foreign": contents.unclaimed_use_mb,
            "ended": contents.ended_ids,
            "paused_until": contents.paused_until,
        }

    def _save_snapshot(self, state: StateDirectory, value: dict[str, Any]) -> None:
        state.close_change_log(_CLAIMS)
        if value["fence"] > self._highest_reserved_fence:
            state.save(_FENCE_FILE, value["fence"] + _FENCES_PER_RESERVATION)
            self._highest_reserved_fence = value["fence"] + _FENCES_PER_RESERVATION
        # If the system has a boot id, the claims file is not synced: a loss of power leads to a reboot, which discards
        # the claims anyway. Without a boot id, the agent cannot detect a reboot and keeps the claims, so each write is
        # synced.
        if not self._clock.boot:
            state.save(_CLAIMS, value)
            return
        token = os.urandom(8).hex()
        state.save(_CLAIMS, value | {"changes": token}, False)
        state.open_change_log(_CLAIMS, token)

    def load(self) -> StoredClaims:
        """Returns the claims that the agent's previous run stored, or no claims if the machine has rebooted since."""
        stored = self._load()
        if self._state is not None:
            self._unstored = stored.ledger.subscribe_to_changes()
        return stored

    def _load(self) -> StoredClaims:
        self._highest_reserved_fence = load_checked(self._state, _FENCE_FILE, int) or 0
        nothing = StoredClaims(ClaimLedger((), self._highest_reserved_fence), {}, ())
        if (state := self._state) is None:
            return nothing
        # If the claims file is damaged, pause granting, because the jobs of the lost claims may still run. This is
        # needed only if the file was written during this boot: the reboot has ended the jobs of an older file.
        is_of_this_boot, warnings = state.written_at(_CLAIMS) >= self._clock.zero, len(state.warnings)
        state.warn_if_log_is_orphaned(_CLAIMS)
        stored = load_checked(state, _CLAIMS, self._decode) or nothing
        if not is_of_this_boot or not any(event in DATA_LOSS_EVENTS for event, _ in state.warnings[warnings:]):
            return stored
        log.warning("claim.paused", seconds=GRANT_PAUSE_SECONDS)
        # Have the file rewritten; otherwise each start of the agent would find the same damage and pause again.
        self.mark_dirty()
        return stored._replace(paused_until=self._clock.unix() + GRANT_PAUSE_SECONDS)

    def _decode(self, value: Any) -> StoredClaims:
        if self._state is not None and "changes" in value and value["boot"] == self._clock.boot:
            value = self._replay_change_log(value, self._state.load_changes(_CLAIMS, str(value["changes"])))
        # Shift the stored times if the wall clock was set since the last run. On a machine without a clock battery, the
        # difference can be years.
        shift = self._clock.zero - float(value["zero"]) if self._clock.boot and "zero" in value else 0.0
        claims = [self._adjust_claim_times(Claim.from_plain(row), shift) for row in value["claims"][:MAX_CLAIMS]]
        fence, ended = int(value["fence"]), [str(claim_id) for claim_id in value.get("ended", ())]
        if self._clock.has_rebooted(value):
            return StoredClaims(
                ClaimLedger((), max(fence, self._highest_reserved_fence)),
                {},
                [*ended, *(claim.claim_id for claim in claims)],
            )
        foreign = {name: int(mb) for name, mb in value.get("foreign", {}).items()}
        paused_until = float(value["paused_until"]) + shift if value.get("paused_until") else 0.0
        return StoredClaims(
            ClaimLedger(claims, fence), foreign, ended, min(paused_until, self._clock.unix() + GRANT_PAUSE_SECONDS)
        )

    def _replay_change_log(self, value: dict[str, Any], changes: LoggedChanges) -> dict[str, Any]:
        """Applies the change log to the contents of the claims file, and returns the result.

        If log entries were lost, it is unknown which fence numbers (serial numbers of claims) were used. The counter
        then jumps to the highest number that was reserved in advance, so that no number is used twice.
        """
        rows = {row["claim_id"]: row for row in value["claims"]}
        for change in changes.values:
            for claim_id in change["gone"]:
                del rows[claim_id]
            rows |= {row["claim_id"]: row for row in change["claims"]}
            value = value | change
        self._has_log_entries = bool(changes.values)
        value = value | {"claims": list(rows.values())}
        return value | {"fence": max(value["fence"], self._highest_reserved_fence)} if changes.fault else value

    def _adjust_claim_times(self, claim: Claim, shift: float) -> Claim:
        """Adds `shift` seconds to a claim's timestamps, and caps the remaining lease at the claim's TTL."""
        claim = claim.with_times_shifted(shift)
        return attrs.evolve(claim, expires_at=min(claim.expires_at, self._clock.unix() + claim.ttl))


def _preemption_count() -> int:
    """Returns how often the kernel has preempted this process (its involuntary context switches)."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_nivcsw

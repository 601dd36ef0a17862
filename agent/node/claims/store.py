"""Stores the ledger (this node's table of claims) on disk.

A new claim is first added to the ledger in memory, so that the next request sees it. It is then written to disk, and
only then does the requester get its answer. So a resource is never granted twice, even after `kill -9`: the only claims
that can be lost are those that no requester has been told about.

Each change is appended to a change log (`state/change_log`). This happens directly in the event loop, which is twenty
times quicker than using a thread. While the disk is slow, a thread appends instead. The whole ledger is written by a
thread some seconds later, or at once if an append fails. Changes that arrive while a thread is writing are stored
together in the next write (group commit).

A reboot ends all claims, so these files are not synced to disk. But fence numbers (the serial numbers of claims) must
keep growing even after a loss of power. So a separate, synced file reserves a block of fence numbers in advance.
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
_FENCE = "fence"
# How many fence numbers (the serial numbers of claims) are reserved by each synced write of the fence file.
_FENCES_AHEAD = 1000
# An append that takes longer than this means that the disk is stalling. For the next `_AFTER_STALL_SECONDS`, writes
# then run in a thread, so that they do not block the event loop and gossip.
_STALL_SECONDS = 0.1
_AFTER_STALL_SECONDS = 600.0
# The pause between two rewrites of the claims file, in seconds per claim. More claims take longer to write, so a pause
# that grows with their number keeps the share of time spent on writing constant.
_WHOLE_SECONDS = 0.05
# Seconds for which no claim is granted after the stored claims were lost. This equals the default lease of a claim.
# Within that time, the programs that held the lost claims try to renew them, notice the loss, and stop their work.
GRANT_PAUSE_SECONDS = 60.0


class StoredClaims(NamedTuple):
    """The contents of the claims file.

    `unclaimed_use_mb`: the MiB in use without a claim (see `ResourceAccounting`). `ended_ids`: the ids of the latest
    claims that ended.

    `paused_until`: nothing is granted until this time, because stored claims were lost and their jobs may still run.
    """

    ledger: ClaimLedger
    unclaimed_use_mb: Mapping[str, int]
    ended_ids: Sequence[str]
    paused_until: float = 0.0


class ClaimStore:
    """Reads and writes the claims file. The callback `contents` returns the current state to write."""

    def __init__(self, state: StateDirectory | None, clock: Clock, contents: Callable[[], StoredClaims]) -> None:
        self._state = state
        self._clock = clock
        self._contents = contents
        self._writing: trio.Event | None = None
        """An event that is set when the running write finishes; None if no thread is writing.

        An event wakes all waiting tasks at once, whereas a lock would wake only one in each pass of the event loop.
        """
        self._revision = self._on_disk = 0
        self._unstored: dict[int, Claim] = {}
        self._ids: set[str] | None = None
        """The ids of the claims on disk. None if unknown, in which case the next write stores all claims anew."""
        self._ended: Sequence[str] = ()
        self._has_changes = False
        self._stalled_at = self._whole_at = -math.inf
        self._last_fence = 0
        """The highest claim serial number that is reserved on disk. More must be reserved before it is exceeded."""
        self._logged_error = ""
        """The last error that `write_or_log` has logged. It is kept so that a repeated error is logged only once."""

    @property
    def needs_rewrite(self) -> bool:
        """True if the claims file lacks some changes, even if those changes are already in the change log."""
        return self._state is not None and (self._has_changes or self._on_disk < self._revision)

    async def rewrite_if_due(self) -> None:
        """Rewrites the file that holds all claims, if the file is outdated.

        The write is put off if the change log already has all changes and the file was written recently.
        """
        is_recent = time.monotonic() < self._whole_at + _WHOLE_SECONDS * len(self._ids or ())
        if self.needs_rewrite and (self._on_disk < self._revision or not is_recent):
            await self.write_or_log(whole=True)

    def mark_dirty(self) -> None:
        """Marks the data on disk as outdated, so that a later write stores the current claims."""
        self._revision += 1

    def write_if_quick(self) -> None:
        """Stores a change at once if it can be appended without a thread. Otherwise `rewrite_if_due` does it later."""
        self.mark_dirty()
        if self._state is not None and self._writing is None:
            self._try_append_changes(self._state)

    async def write_or_log(self, *, whole: bool = False) -> None:
        """Like `write`, but logs a failure instead of raising it. `rewrite_if_due` retries the write later."""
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
        while self._writing is not None and self._on_disk < wanted:
            await self._writing.wait()
        if self._on_disk >= wanted or (not whole and self._try_append_changes(self._state)):
            return
        self._writing = written = trio.Event()
        try:
            revision, ids = self._revision, self._ids
            change = None if whole else self._take_log_entry()
            if change is None or not await write_in_thread(self._state.append_change, _CLAIMS, change):
                revision, contents, change = self._revision, self._contents(), None
                ids, self._ids, self._ended = {claim.claim_id for claim in contents.ledger}, None, contents.ended_ids
                self._unstored.clear()
                await write_in_thread(self._save_snapshot, self._state, self._encode_snapshot(contents))
                self._whole_at = time.monotonic()
            self._on_disk, self._ids, self._has_changes = revision, ids, change is not None
        finally:
            self._writing = None
            written.set()

    def close(self) -> None:
        """Brings the claims file up to date, in case the agent is next started with an older release.

        Older releases read only the claims file, and would miss changes that are only in the change log.
        """
        if self._state is not None and self.needs_rewrite:
            with contextlib.suppress(StateUnusable):
                self._save_snapshot(self._state, self._encode_snapshot(self._contents()))

    def _try_append_changes(self, state: StateDirectory) -> bool:
        """Stores the changes since the last write, without a thread. Returns False if that is not possible."""
        ids, began, preemptions = self._ids, time.monotonic(), _preemption_count()
        change = None if began - self._stalled_at < _AFTER_STALL_SECONDS else self._take_log_entry()
        if change is None or not state.append_change(_CLAIMS, change):
            return False
        # If the process was preempted during a slow append, the cause may be a busy CPU, so do not blame the disk.
        if time.monotonic() - began > _STALL_SECONDS and _preemption_count() == preemptions:
            self._stalled_at = began
        self._on_disk, self._ids, self._has_changes = self._revision, ids, True
        return True

    def _take_log_entry(self) -> dict[str, Any] | None:
        """Returns the unstored changes as one entry for the change log; None if all claims must be written anew.

        When it returns an entry, it sets `_ids` (the ids of the claims on disk) to None. The caller sets `_ids` again
        once the entry is stored. So if the append fails, `_ids` stays None, and the next write stores all claims.
        """
        (ledger, foreign, ended, _), ids = self._contents(), self._ids
        if ids is None or ledger.fence > self._last_fence:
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
        if value["fence"] > self._last_fence:
            state.save(_FENCE, value["fence"] + _FENCES_AHEAD)
            self._last_fence = value["fence"] + _FENCES_AHEAD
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
        self._last_fence = load_checked(self._state, _FENCE, int) or 0
        nothing = StoredClaims(ClaimLedger((), self._last_fence), {}, ())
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
                ClaimLedger((), max(fence, self._last_fence)), {}, [*ended, *(claim.claim_id for claim in claims)]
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
        self._has_changes = bool(changes.values)
        value = value | {"claims": list(rows.values())}
        return value | {"fence": max(value["fence"], self._last_fence)} if changes.fault else value

    def _adjust_claim_times(self, claim: Claim, shift: float) -> Claim:
        """Shifts the times of a claim by `shift` seconds, and makes it expire at most `claim.ttl` seconds from now."""
        claim = claim.with_times_shifted(shift)
        return attrs.evolve(claim, expires_at=min(claim.expires_at, self._clock.unix() + claim.ttl))


def _preemption_count() -> int:
    """Returns how often the kernel has preempted this process (its involuntary context switches)."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_nivcsw

"""Keeps the ledger on disk. A claim is stored before its caller gets the answer.

A claim enters the ledger before it is written, so that the next request sees it. Its caller gets the answer only when
it is stored. So even after `kill -9` a resource is never granted twice: only unanswered claims can be lost.

A change is appended to a log (`state/change_log`) in the event loop, as a log line is: that is twenty times quicker
than handing it to a thread. While the disk is slow, a thread appends. A thread also writes the whole ledger: some
seconds later, and if an append fails. Changes that arrive meanwhile are stored together (group commit).

Claims end with a reboot, so their files need not outlive the kernel's cache, and no write waits for the disk.
Only the fence must keep growing after a loss of power. For that, another file reserves a block of fences in advance.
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
from ..state.directory import LOSSES, StateDirectory, load_checked
from ..state.threads import write_in_thread
from .claim import Claim
from .ledger import Ledger

log: Log = Log("shoal.claims")

_CLAIMS = "claims"
_FENCE = "fence"
# Number of fences that one synced write reserves.
_FENCES_AHEAD = 1000
# An append that takes this many seconds shows a stalled disk. Threads then write for a while, so that gossip goes on.
_STALL_SECONDS = 0.1
_AFTER_STALL_SECONDS = 600.0
# Seconds for each claim between two writes of the whole ledger, so that they take a fixed part of the time.
_WHOLE_SECONDS = 0.05
# Seconds without grants after a loss of claims: the default lease. By its end, their holders have noticed and stopped.
PAUSE_SECONDS = 60.0


class Stored(NamedTuple):
    """The contents of the file. `foreign`: see `Accounting`. `ended`: the ids of the latest claims that have ended.

    `paused_until`: claims were lost, so their jobs may run until this time, and nothing is granted.
    """

    ledger: Ledger
    foreign: Mapping[str, int]
    ended: Sequence[str]
    paused_until: float = 0.0


class Store:
    """The file of the claims. `contents` returns what a write stores."""

    def __init__(self, state: StateDirectory | None, clock: Clock, contents: Callable[[], Stored]) -> None:
        self._state = state
        self._clock = clock
        self._contents = contents
        self._writing: trio.Event | None = None
        """The end of a thread's write. A lock would let its waiters go on only one in each turn of the loop."""
        self._revision = self._on_disk = 0
        self._unstored: dict[int, Claim] = {}
        self._ids: set[str] | None = None
        """The ids of the stored claims. None until a write has succeeded: the next one must then be whole."""
        self._ended: Sequence[str] = ()
        self._has_changes = False
        self._stalled_at = self._whole_at = -math.inf
        self._last_fence = 0
        """The highest fence that may be granted without another synced write."""
        self._logged_error = ""
        """The last logged error of a write that no caller waited for."""

    @property
    def is_behind(self) -> bool:
        """True if the file of the whole ledger is not current."""
        return self._state is not None and (self._has_changes or self._on_disk < self._revision)

    async def catch_up(self) -> None:
        """Writes the whole ledger if it is behind, unless the log has all changes and the last write was recent."""
        is_recent = time.monotonic() < self._whole_at + _WHOLE_SECONDS * len(self._ids or ())
        if self.is_behind and (self._on_disk < self._revision or not is_recent):
            await self.write_or_log(whole=True)

    def outdate(self) -> None:
        """Notes a change that a later write must store."""
        self._revision += 1

    def write_if_quick(self) -> None:
        """Stores a change for which nobody waits, if that needs no thread. Otherwise the store is left behind."""
        self.outdate()
        if self._state is not None and self._writing is None:
            self._append(self._state)

    async def write_or_log(self, *, whole: bool = False) -> None:
        """Does the same as `write`. A failure is logged instead of raised, and leaves the store behind."""
        try:
            await self.write(whole=whole)
            self._logged_error = ""
        except StateUnusable as error:
            if error.message != self._logged_error:
                self._logged_error = error.message
                log.warning("claim.not_stored", error=error.message, hint="the write is repeated until it succeeds")

    async def write(self, *, whole: bool = False) -> None:
        """Returns when the current ledger is stored. `whole`: not just its changes. Raises StateUnusable."""
        if self._state is None:
            return
        self.outdate()
        wanted = self._revision
        while self._writing is not None and self._on_disk < wanted:
            await self._writing.wait()
        if self._on_disk >= wanted or (not whole and self._append(self._state)):
            return
        self._writing = written = trio.Event()
        try:
            revision, ids = self._revision, self._ids
            change = None if whole else self._next_change()
            if change is None or not await write_in_thread(self._state.append_change, _CLAIMS, change):
                revision, contents, change = self._revision, self._contents(), None
                ids, self._ids, self._ended = {claim.claim_id for claim in contents.ledger}, None, contents.ended
                self._unstored.clear()
                await write_in_thread(self._save, self._state, self._whole(contents))
                self._whole_at = time.monotonic()
            self._on_disk, self._ids, self._has_changes = revision, ids, change is not None
        finally:
            self._writing = None
            written.set()

    def close(self) -> None:
        """Writes the whole ledger if it has changed, because earlier releases do not read the log."""
        if self._state is not None and self.is_behind:
            with contextlib.suppress(StateUnusable):
                self._save(self._state, self._whole(self._contents()))

    def _append(self, state: StateDirectory) -> bool:
        """Stores the changes since the last write, without a thread. Returns False if that is not possible."""
        ids, began, preemptions = self._ids, time.monotonic(), _preemptions()
        change = None if began - self._stalled_at < _AFTER_STALL_SECONDS else self._next_change()
        if change is None or not state.append_change(_CLAIMS, change):
            return False
        if time.monotonic() - began > _STALL_SECONDS and _preemptions() == preemptions:  # not just a busy CPU
            self._stalled_at = began
        self._on_disk, self._ids, self._has_changes = self._revision, ids, True
        return True

    def _next_change(self) -> dict[str, Any] | None:
        """Takes the changes as a line of the log, if there can be one. The caller restores `_ids` once it is stored."""
        (ledger, foreign, ended, _), ids = self._contents(), self._ids
        if ids is None or ledger.fence > self._last_fence:
            return None
        active = {claim.claim_id: claim.to_plain() for claim in self._unstored.values() if ledger.has(claim)}
        gone = {claim.claim_id for claim in self._unstored.values() if not ledger.has(claim)} & ids
        ids -= gone
        ids.update(active)
        change = {"fence": ledger.fence, "claims": list(active.values()), "gone": sorted(gone), "foreign": foreign}
        change |= {} if ended == self._ended else {"ended": ended}
        self._unstored.clear()
        self._ids, self._ended = None, ended
        return change

    def _whole(self, contents: Stored) -> dict[str, Any]:
        return {
            **self._clock.boot_ids,
            "zero": self._clock.zero,
            "fence": contents.ledger.fence,
            "claims": [claim.to_plain() for claim in contents.ledger],
            "foreign": contents.foreign,
            "ended": contents.ended,
            "paused_until": contents.paused_until,
        }

    def _save(self, state: StateDirectory, value: dict[str, Any]) -> None:
        state.end_changes(_CLAIMS)
        if value["fence"] > self._last_fence:
            state.save(_FENCE, value["fence"] + _FENCES_AHEAD)
            self._last_fence = value["fence"] + _FENCES_AHEAD
        if not self._clock.boot:  # without a boot id, claims outlive a reboot, so each write is synced
            state.save(_CLAIMS, value)
            return
        token = os.urandom(8).hex()
        state.save(_CLAIMS, value | {"changes": token}, False)
        state.begin_changes(_CLAIMS, token)

    def load(self) -> Stored:
        """Returns the stored claims of the last run; none after a reboot, because their work has ended."""
        stored = self._load()
        if self._state is not None:
            self._unstored = stored.ledger.follow()
        return stored

    def _load(self) -> Stored:
        self._last_fence = load_checked(self._state, _FENCE, int) or 0
        nothing = Stored(Ledger((), self._last_fence), {}, ())
        if (state := self._state) is None:
            return nothing
        # A loss of power is the usual cause of damage, and has ended all jobs too.
        is_of_this_boot, warnings = state.written_at(_CLAIMS) >= self._clock.zero, len(state.warnings)
        state.check_changes(_CLAIMS)
        stored = load_checked(state, _CLAIMS, self._decode) or nothing
        if not is_of_this_boot or not any(event in LOSSES for event, _ in state.warnings[warnings:]):
            return stored
        log.warning("claim.paused", seconds=PAUSE_SECONDS)
        self.outdate()  # otherwise each start would find the same damage
        return stored._replace(paused_until=self._clock.unix() + PAUSE_SECONDS)

    def _decode(self, value: Any) -> Stored:
        if self._state is not None and "changes" in value and value["boot"] == self._clock.boot:
            value = self._changed(value, self._state.load_changes(_CLAIMS, str(value["changes"])))
        # The wall clock may have been set since the last run, by years on a machine without a battery.
        shift = self._clock.zero - float(value["zero"]) if self._clock.boot and "zero" in value else 0.0
        claims = [self._shifted(Claim.from_plain(row), shift) for row in value["claims"][:MAX_CLAIMS]]
        fence, ended = int(value["fence"]), [str(claim_id) for claim_id in value.get("ended", ())]
        if self._clock.has_rebooted(value):
            return Stored(Ledger((), max(fence, self._last_fence)), {}, [*ended, *(claim.claim_id for claim in claims)])
        foreign = {name: int(mb) for name, mb in value.get("foreign", {}).items()}
        paused_until = float(value["paused_until"]) + shift if value.get("paused_until") else 0.0
        return Stored(Ledger(claims, fence), foreign, ended, min(paused_until, self._clock.unix() + PAUSE_SECONDS))

    def _changed(self, value: dict[str, Any], changes: LoggedChanges) -> dict[str, Any]:
        """Applies the log to the stored value. If lines are lost, their fences are skipped."""
        rows = {row["claim_id"]: row for row in value["claims"]}
        for change in changes.values:
            for claim_id in change["gone"]:
                del rows[claim_id]
            rows |= {row["claim_id"]: row for row in change["claims"]}
            value = value | change
        self._has_changes = bool(changes.values)
        value = value | {"claims": list(rows.values())}
        return value | {"fence": max(value["fence"], self._last_fence)} if changes.fault else value

    def _shifted(self, claim: Claim, shift: float) -> Claim:
        """Moves the times of a claim by `shift` seconds, but its end to at most one TTL from now."""
        claim = claim.shifted(shift)
        return attrs.evolve(claim, expires_at=min(claim.expires_at, self._clock.unix() + claim.ttl))


def _preemptions() -> int:
    """Returns how often the kernel has taken the CPU from this process while it could have run on."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_nivcsw

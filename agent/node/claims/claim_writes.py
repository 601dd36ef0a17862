"""Stores grants and renewals before they are confirmed to a caller, and undoes those that cannot be stored."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import attrs
import trio

from .claim import Claim
from .ledger import ClaimLedger
from .store import ClaimStore


class LeaseRenewal(NamedTuple):
    """A request to extend a claim's lease to `ttl` seconds from now.

    If `ttl` is None, the claim's stored TTL is used, capped at `max_ttl`.
    """

    claim_id: str
    ttl: float | None
    max_ttl: float


@attrs.define
class _PendingClaimWrite:
    """Tracks a claim while it is being written to disk, so that the claim can be rolled back if the write fails.

    `last_confirmed` is the last version of the claim that was confirmed to a caller, or None for a new claim.
    `writer_count` is the number of tasks that are currently writing the claim.
    """

    last_confirmed: Claim | None
    writer_count: int = 0


class ClaimWrites:
    """The writes of new and renewed claims that are under way.

    `on_granted` gets each new claim once it is stored. `on_rolled_back` is called after a change has been undone.
    """

    def __init__(
        self,
        store: ClaimStore,
        ledger: ClaimLedger,
        on_granted: Callable[[Claim], None],
        on_rolled_back: Callable[[], None],
    ) -> None:
        self._store = store
        self._ledger = ledger
        self._on_granted = on_granted
        self._on_rolled_back = on_rolled_back
        self._pending_writes: dict[int, _PendingClaimWrite] = {}
        """The claims that are being written to disk, keyed by fencing token."""
        self._stored_ttls: dict[int, float] = {}
        """The TTL on disk of each claim whose TTL a renewal has changed since the last write, by fencing token."""
        self._stored_ttls_revision = 0
        """The store's revision for which `_stored_ttls` holds."""

    def forget(self, ended_claim: Claim) -> None:
        self._stored_ttls.pop(ended_claim.fence, None)

    def record_ttl_changes(self, renewals: Sequence[LeaseRenewal]) -> bool:
        """Remembers the stored TTLs that `renewals` will change. Returns True if any renewal exceeds the stored TTL."""
        if self._stored_ttls_revision != self._store.stored_revision:
            self._stored_ttls_revision = self._store.stored_revision
            self._stored_ttls.clear()
        asks_for_longer_ttl = False
        for claim_id, ttl, _ in renewals:
            if ttl is not None and (claim := self._ledger.get(claim_id)) is not None:
                asks_for_longer_ttl |= ttl > self._stored_ttls.setdefault(claim.fence, claim.ttl)
        return asks_for_longer_ttl

    async def store_or_roll_back(
        self, claims: Sequence[Claim], old_claims: Sequence[Claim | None], *, must_be_stored: bool = False
    ) -> None:
        """Writes new or renewed claims to disk, and undoes the change if the write raises or is cancelled.

        `old_claims` holds the previous version of each claim, or None for a new claim.

        Several tasks may be writing the same claim at once, for example a grant and its retry. If one write fails,
        another may still succeed. So only the last task to finish rolls back.
        """
        # Register this task as a writer of each claim.
        writes = [
            (claim, self._pending_writes.setdefault(claim.fence, _PendingClaimWrite(old_claim)))
            for claim, old_claim in zip(claims, old_claims, strict=True)
        ]
        for _, pending_write in writes:
            pending_write.writer_count += 1

        try:
            # If the disk write fails, deny a new claim or a longer TTL, which a restart would forget. Let an ordinary
            # renewal succeed, or else one job that fills the disk would make the leases of all other jobs expire.
            has_new_claim = any(pending_write.last_confirmed is None for _, pending_write in writes)
            if has_new_claim or must_be_stored:
                await self._store.write()
            else:
                await self._store.write_or_log_error()
            # Check for a cancellation now, because the write may have run in a thread, which ignores cancellation.
            await trio.lowlevel.checkpoint_if_cancelled()

            # Mark these versions of the claims as confirmed, so that they are not rolled back.
            for claim, pending_write in writes:
                if pending_write.last_confirmed is None:
                    self._on_granted(claim)
                pending_write.last_confirmed = claim
        finally:
            for claim, pending_write in writes:
                self._finish_pending_write(claim, pending_write)

    def _finish_pending_write(self, claim: Claim, pending_write: _PendingClaimWrite) -> None:
        """Records that one task has finished writing `claim` to disk, successfully or not.

        Several tasks may be writing the same claim. The last task to finish rolls the claim back to the latest version
        that was confirmed to a caller.
        """
        pending_write.writer_count -= 1
        if pending_write.writer_count:
            return
        del self._pending_writes[claim.fence]
        if self._ledger.roll_back(claim, pending_write.last_confirmed):
            # Write the rollback to disk. The undone change may already be on disk, as part of another task's write.
            self._store.append_changes_if_disk_is_fast()
            self._on_rolled_back()

"""Tells others about this node's claims: the cluster by gossip, a claim's holder by a notice, and the agent's parts."""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Callable, Mapping

import trio

from ....placement.resources.usage import MAX_CLAIMS, NO_USAGE, Usage
from .accounting import ResourceAccounting
from .eviction import sum_worker_usage_by_gpu
from .wait_queue import WaitQueue
from .worker_replacement import replacement_reason, replacement_start_time


class ClaimAnnouncer:
    """Announces changes to the claims and the wait queue, through callbacks and the channel `notices`."""

    def __init__(self, accounting: ResourceAccounting, wait_queue: WaitQueue) -> None:
        self._accounting = accounting
        self._wait_queue = wait_queue
        self.usage: Usage = NO_USAGE
        """This node's resource usage as it is gossiped to other nodes."""
        self.on_usage_changed: Callable[[Usage], None] = lambda _usage: None
        self.on_claim_lost: Callable[[str], None] = lambda _claim_id: None
        """A callback that gets a claim's id when its user loses it without a release, as when the lease expires."""
        self.on_claim_ending: Callable[[str], None] = lambda _claim_id: None
        """A callback that gets a claim's id when the claim's work is asked to stop, and when the claim ends."""
        self.on_replacements_needed: Callable[[Mapping[str, str]], None] = lambda _reasons: None
        """A callback that gets the workers to replace (for example on a faulty GPU), as {claim id: reason}."""
        self.next_replacement_at: float = math.inf
        """The next time at which a worker comes so close to its time limit that it should be replaced."""
        self._notice_sender, notices = trio.open_memory_channel[tuple[str, str]](MAX_CLAIMS)
        self.notices: trio.MemoryReceiveChannel[tuple[str, str]] = notices
        """Yields pairs of a recipient's node id and the id of what has changed: a wait queue entry or a claim."""
        self._fences_reported_lost: deque[int] = deque(maxlen=MAX_CLAIMS)

    def gossip_usage_if_changed(self, *, was_recomputed: bool) -> None:
        """Gossips any significant change in usage. `was_recomputed` is the result of the accounting's last update."""
        accounting, wait_queue = self._accounting, self._wait_queue
        # Collect the wait queue's statistics for gossip. `held` is each user's claimed amounts, for fair-share
        # scheduling. `kept` lists the GPUs that are reserved for waiting requests.
        queue_fields = {
            "waiters": wait_queue.waiter_count,
            "held": wait_queue.held_amounts,
            "kept": tuple(sorted(wait_queue.reserved_gpus())),
            "workers": sum_worker_usage_by_gpu(wait_queue.services.workers.values(), accounting),
            "seniors": wait_queue.preemption.seniors,
            "has_yielding_claims": wait_queue.preemption.has_yielding_claims,
        }
        have_queue_fields_changed = self.usage._replace(**queue_fields) != self.usage
        if have_queue_fields_changed or (was_recomputed and accounting.needs_publishing(self.usage)):
            self.usage = accounting.usage._replace(serial=self.usage.serial + 1, **queue_fields)
            self.on_usage_changed(self.usage)

    def report_workers_to_replace(self, now: float) -> None:
        """Reports the workers that should be replaced now, and records when the next replacement will be due."""
        reason_by_claim_id: dict[str, str] = {}
        self.next_replacement_at = math.inf
        for claim in self._wait_queue.services.workers.values():
            if reason := replacement_reason(claim, self._accounting.measurement.devices, now):
                reason_by_claim_id[claim.claim_id] = reason
            else:
                self.next_replacement_at = min(self.next_replacement_at, replacement_start_time(claim))
        self.on_replacements_needed(reason_by_claim_id)

    def notify_requesting_node(self, holder: str, claim_id: str) -> None:
        """Queues a message that tells the node `holder` that one of its claims or wait queue entries has changed."""
        # Drop the notification if the channel is full. The recipient still learns of the change when it next renews its
        # claim or its wait queue entry.
        with contextlib.suppress(trio.WouldBlock):
            self._notice_sender.send_nowait((holder, claim_id))

    def report_lost_claim_once(self, claim_id: str, fence: int) -> None:
        """Calls the `on_claim_lost` callback, unless the loss of this claim has already been reported.

        The same loss can be noticed twice: by the check for expired claims, and by the task that renews the claim.
        `fence`, the claim's unique fencing token, is used to detect the duplicate.
        """
        if fence not in self._fences_reported_lost:
            self._fences_reported_lost.append(fence)
            self.on_claim_lost(claim_id)

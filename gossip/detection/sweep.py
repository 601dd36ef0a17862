"""The sweep: additional probes of members that were not heard for 30 s. It runs while their probes keep failing.

SWIM finds a dead node soon because every member probes. Invented members do not: three real nodes would need hours to
probe 20 000 of them, and would show them alive meanwhile. The alternatives were:

a ping before any row is believed    a joining node would ping the whole cluster before it can answer a query
dropping all silent members         in a large cluster, these are most of the real members
a sweep, as here                     the usual rounds and suspicions, so a real member can always refute

The sweep counts only failures that a relay confirmed, so a node that is cut off does not sweep. Each answer halves the
count, so the sweep soon ends where most members are real. There the normal rounds are enough.

The price: the small side of a partition sweeps too, because its nodes are each other's witnesses. When the partition
ends, more members have a suspicion to refute.

`prober` reports its results here, and asks for the additional targets.
"""

from __future__ import annotations

from itertools import islice

from ..state.core import NodeCore
from ..state.member_entry import MemberEntry
from ..values.member import State

# The sweep runs after more than this many failed probes. Each further failure adds one probe per interval.
FAILURES_TO_START = 8
# Limit of extra probes per interval. A relay accepts 25 requests a second (see `responder`), and must have capacity
# left for the normal rounds.
MAX_PROBES = 16
# Limit of table entries read in one interval, so that a large table does not delay other work.
_MAX_READ = 512
# Seconds without a packet after which a member counts as silent. "Never heard" would miss invented members, because the
# attacker can send packets under their ids.
SILENT_SECONDS = 30.0


def is_silent(entry: MemberEntry, now: float) -> bool:
    return now - entry.last_contact > SILENT_SECONDS


class SilentMemberSweep:
    """Counts the failed probes of silent members, and chooses more silent members to probe."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._failures = 0
        self._last = core.identity.node_id
        self._skipped = 0

    @property
    def is_running(self) -> bool:
        return self._failures > FAILURES_TO_START

    def on_probe_failed(self) -> None:
        """Records that neither this node nor a relay reached a silent member."""
        self._failures = min(self._failures + 1, FAILURES_TO_START + MAX_PROBES)

    def on_probe_acked(self) -> None:
        """Records that a silent member answered its probe."""
        self._failures //= 2

    def next_targets(self, now: float) -> list[bytes]:
        """Returns the members to probe in this interval. The sweep ends when a whole turn of the ring finds none."""
        table, targets = self._core.table, list[bytes]()
        if not self.is_running:
            return targets
        for entry in table.entries(islice(table.living.iter_after(self._last), _MAX_READ)):
            self._last = entry.node_id
            self._skipped += 1
            if entry.state is State.ALIVE and is_silent(entry, now):
                targets.append(entry.node_id)
                self._skipped = 0
                if len(targets) == self._failures - FAILURES_TO_START:
                    break
        if self._skipped >= len(table.living):
            self._failures = self._skipped = 0
        return targets

"""Finds fake members with extra probes (the *sweep*) of members not heard from for 30 s, while such probes fail.

SWIM finds a dead node soon because every member probes. Invented members do not: three real nodes would need hours to
probe 20 000 of them, and would regard them as alive meanwhile. The alternatives were:

a ping before a member is added      a joining node would ping the whole cluster before it can answer a query
dropping all silent members          in a large cluster, these are most of the real members
a sweep, as here                     the usual rounds and suspicions, so a real member can always refute

The sweep counts only failures that a relay confirmed, so a node that is cut off does not sweep. Each answer halves the
count, so the sweep soon ends where most members are real. There the normal rounds are enough.

The price: the small side of a partition sweeps too, because its nodes send each other nacks. When the partition ends,
more members have a suspicion to refute.

`prober` reports its results here, and asks for the additional targets.
"""

from __future__ import annotations

from itertools import islice

from ..state.core import NodeCore
from ..state.member_entry import MemberEntry
from ..values.member import State

# Number of failed probes of long-silent members above which this node starts extra probes of such members, to find fake
# ones. Each further failure adds one probe per interval.
FAILURES_TO_START = 8
# Maximum number of extra probes per interval. Each failed probe asks another member to ping the target. A member
# accepts 25 such requests a second (see `responder`), and needs some of them for regular probes.
MAX_PROBES = 16
# Maximum number of table entries scanned per probe interval, so that a large table does not delay other work.
_MAX_SCANNED_ENTRIES = 512
# A member counts as silent after this many seconds without a packet. Silent members may be fake. Even one that has sent
# a packet earlier may be fake, because an attacker can send under any id.
SILENT_SECONDS = 30.0


def is_silent(entry: MemberEntry, now: float) -> bool:
    return now - entry.last_contact > SILENT_SECONDS


class SilentMemberSweep:
    """Speeds up the removal of fake members, which an attacker may have added to the member table.

    Fake members are silent. So when many probes of long-silent members fail, this class picks more such members to
    probe.
    """

    def __init__(self, core: NodeCore) -> None:
        self._core = core
        self._failures = 0
        self._last = core.identity.node_id
        """The id of the last member checked for silence. The next scan continues after it, in order of ids."""
        self._skipped = 0
        """Number of members scanned since the last silent member was found."""

    @property
    def is_running(self) -> bool:
        return self._failures > FAILURES_TO_START

    def on_probe_failed(self) -> None:
        """Counts a failed direct and indirect probe of a long-silent member. Many such failures start extra probes."""
        self._failures = min(self._failures + 1, FAILURES_TO_START + MAX_PROBES)

    def on_probe_acked(self) -> None:
        """Halves the count of failed probes, because a long-silent member has answered and so is real."""
        self._failures //= 2

    def next_targets(self, now: float) -> list[bytes]:
        """Returns the members to probe in addition to the regular target, because their long silence suggests fakes.

        The list is empty unless many probes of silent members have failed. Each call resumes scanning the member table
        where the last one stopped. A full pass without a silent member ends the extra probes.
        """
        table = self._core.table
        targets: list[bytes] = []
        if not self.is_running:
            return targets
        for entry in table.entries(islice(table.living.iter_after(self._last), _MAX_SCANNED_ENTRIES)):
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

"""Tracks the nodes on which a job could not start, and when to retry each. Both `shoal exec` and the job queue use it.

A faulty node must not make a job fail. So after a fault the job avoids the node for a while (its *backoff*), and
requests another node. Only missing files can make a job fail: if every suitable node lacks the job's files, further
waiting would hide the user's mistake for ever. To detect that case, the job sends a request that avoids all those nodes
at once, and the agent responds that no other node could ever fit.

This module does no I/O, and takes the time as an argument.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from ..model.plain import PlainValue

if TYPE_CHECKING:
    from ..model.keeper_messages import CopyEnded

# Seconds for which a job avoids a node after the node's first fault. The time doubles with each further fault.
_FIRST_BACKOFF_SECONDS = 2.0
# Maximum number of seconds for which a job avoids a node after one fault.
_MAX_BACKOFF_SECONDS = 60.0
# Maximum number of seconds for which a job avoids a node whose missing files may still reappear.
_MISSING_FILES_BACKOFF_SECONDS = 15.0


class NodeFault(PlainValue):
    """Why a job could not start on a node, and until when the job avoids that node."""

    name: str
    reason: str
    hint: str | None
    lacks_files: bool
    """True if the job's files have been missing on the node for so long that they are not expected to reappear."""
    missing_since: float | None
    """The time at which the node was first found without the job's files, or None if the fault has another cause."""
    until: float
    seconds: float
    """The length of the current backoff, from which the next backoff is computed."""


class NodeBackoff:
    """Tracks the nodes that a job avoids after a failed start, with exponential backoff.

    With `never_retry`, a node is avoided for good after one fault. That suits a job that does not wait for resources.
    """

    def __init__(self, *, never_retry: bool = False) -> None:
        self._faults: dict[str, NodeFault] = {}
        self._never_retry = never_retry

    def record_fault(self, node_id: str, name: str, end: CopyEnded, now: float, files_timeout_s: float = 0.0) -> bool:
        """Records a failed start on a node, so that the job avoids the node for a while.

        Returns True if this is the node's first fault, or if its reason has changed. `files_timeout_s` is how long the
        job's files may be missing on a node before they count as permanently missing.
        """
        previous = self._faults.get(node_id)
        backoff_s = min(2 * previous.seconds, _MAX_BACKOFF_SECONDS) if previous else _FIRST_BACKOFF_SECONDS

        missing_since = None
        is_missing_for_good = False
        if end.lacks_files:
            missing_since = now
            # Keep the time at which the files were first missing only if the node was tried recently. After a long gap,
            # the files may have been back in between.
            if previous is not None and previous.missing_since is not None and now <= previous.until + files_timeout_s:
                missing_since = previous.missing_since
            is_missing_for_good = now >= missing_since + files_timeout_s
            backoff_s = _MAX_BACKOFF_SECONDS if is_missing_for_good else min(backoff_s, _MISSING_FILES_BACKOFF_SECONDS)

        until = math.inf if self._never_retry else now + backoff_s
        self._faults[node_id] = NodeFault(
            name=name,
            reason=end.error_message,
            hint=(end.problem or {}).get("hint"),
            lacks_files=is_missing_for_good,
            missing_since=missing_since,
            until=until,
            seconds=backoff_s,
        )
        if is_missing_for_good:
            # Avoid all nodes that lack the files for equally long. The next request then excludes all of them at once,
            # and the agent's response shows whether any other node could run the job.
            self._faults |= {
                other_id: fault.replace(until=until) for other_id, fault in self._faults.items() if fault.lacks_files
            }
        return previous is None or previous.reason != end.error_message

    def clear_faults(self, node_ids: Iterable[str]) -> None:
        for node_id in node_ids:
            self._faults.pop(node_id, None)

    def end_backoff(self, node_id: str, now: float) -> None:
        """Lets the job try this node again at once.

        If the job's files were missing there, it takes another failure before they count as permanently missing. The
        time since they were first missing keeps counting.
        """
        self._faults[node_id] = self._faults[node_id].replace(until=now, lacks_files=False)

    def clear_missing_file_faults(self) -> None:
        """Forgets the faults of all nodes on which the job's files were missing."""
        self._faults = {node_id: fault for node_id, fault in self._faults.items() if fault.missing_since is None}

    def faults_if_all_nodes_lack_job_files(
        self, avoided: Sequence[str], asked_at: float, *, names_node: bool
    ) -> dict[str, NodeFault]:
        """Returns the faults of the `avoided` nodes if the job's files are missing on all of them, and otherwise {}.

        Call it when the agent has responded that no other node could ever fit the job. A result that is not empty then
        means that waiting is pointless.

        If the job asks for one particular node (`names_node`), the faults about missing files are returned even if
        other nodes have other faults.
        """
        faults = self.active_faults(asked_at)
        lacking = {each: faults[each] for each in avoided if each in faults and faults[each].lacks_files}
        return lacking if names_node or len(lacking) == len(avoided) else {}

    def active_faults(self, now: float) -> dict[str, NodeFault]:
        return {node_id: fault for node_id, fault in self._faults.items() if fault.until > now}

    def next_retry_at(self, now: float) -> float:
        return min((fault.until for fault in self.active_faults(now).values()), default=math.inf)

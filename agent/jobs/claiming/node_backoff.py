"""`NodeBackoff`: the nodes on which a job could not start, and when each is tried again. exec and the queue share it.

What is wrong with a node must not use up a job. So a fault leaves the node out for a while, and the job asks for
another. Only missing files can end a job: when every node that fits lacks them, waiting would hide a mistake for ever.
To learn that, the job asks with all those nodes left out at once, and hears that no other could ever fit.

Pure: the time is an argument.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from ..model.plain import PlainValue

if TYPE_CHECKING:
    from ..model.keeper_messages import CopyEnded

# Seconds for which a node is left out after its first fault, and at most. The time doubles with each further one.
_FIRST_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 2.0, 60.0
# Limit of those seconds while files that are missing may still come back.
_MISSING_FILES_BACKOFF_SECONDS = 15.0


class NodeFault(PlainValue):
    """The reason why a node is left out `until` a time.

    `missing_since`: when it was first found without the job's files. `lacks_files`: they are not expected back.
    """

    name: str
    reason: str
    hint: str | None
    lacks_files: bool
    missing_since: float | None
    until: float
    seconds: float


class NodeBackoff:
    """The faults by node id. `never_retry`: the job does not wait, so no node gets a second try."""

    def __init__(self, *, never_retry: bool = False) -> None:
        self._faults: dict[str, NodeFault] = {}
        self._never_retry = never_retry

    def record_fault(self, node_id: str, name: str, end: CopyEnded, now: float, files_timeout_s: float = 0.0) -> bool:
        """Leaves a node out.

        Returns True if the reason is news. `files_timeout_s`: seconds for which files may be away.
        """
        last = self._faults.get(node_id)
        seconds = min(2 * last.seconds, _MAX_BACKOFF_SECONDS) if last else _FIRST_BACKOFF_SECONDS
        missing_since, lacks_files = None, False
        if end.lacks_files:
            missing_since = now
            # After a long time without a try, this may be another outage.
            if last is not None and last.missing_since is not None and now <= last.until + files_timeout_s:
                missing_since = last.missing_since
            lacks_files = now >= missing_since + files_timeout_s
            seconds = _MAX_BACKOFF_SECONDS if lacks_files else min(seconds, _MISSING_FILES_BACKOFF_SECONDS)
        until = math.inf if self._never_retry else now + seconds
        self._faults[node_id] = NodeFault(
            name=name,
            reason=end.error_message,
            hint=(end.problem or {}).get("hint"),
            lacks_files=lacks_files,
            missing_since=missing_since,
            until=until,
            seconds=seconds,
        )
        if lacks_files:
            # All of them are out at the same time then, so the next request shows whether any other node fits.
            self._faults |= {
                each: fault.replace(until=until) for each, fault in self._faults.items() if fault.lacks_files
            }
        return last is None or last.reason != end.error_message

    def clear_faults(self, node_ids: Iterable[str]) -> None:
        for node_id in node_ids:
            self._faults.pop(node_id, None)

    def end_backoff(self, node_id: str, now: float) -> None:
        """Ends a node's time out. It has to show anew that it lacks the files, but gets no new patience."""
        self._faults[node_id] = self._faults[node_id].replace(until=now, lacks_files=False)

    def clear_missing_file_faults(self) -> None:
        """Forgets which nodes were found without the files."""
        self._faults = {each: fault for each, fault in self._faults.items() if fault.missing_since is None}

    def faults_if_all_lack_files(
        self, avoided: Sequence[str], asked_at: float, *, names_node: bool
    ) -> dict[str, NodeFault]:
        """Judges a request that no node could ever fit. Returns the faults if the files are nowhere; otherwise none.

        A node that was `avoided` for another fault might have the files, unless the job names its node.
        """
        faults = self.active_faults(asked_at)
        lacking = {each: faults[each] for each in avoided if each in faults and faults[each].lacks_files}
        return lacking if names_node or len(lacking) == len(avoided) else {}

    def active_faults(self, now: float) -> dict[str, NodeFault]:
        return {node_id: fault for node_id, fault in self._faults.items() if fault.until > now}

    def next_retry_at(self, now: float) -> float:
        return min((fault.until for fault in self.active_faults(now).values()), default=math.inf)

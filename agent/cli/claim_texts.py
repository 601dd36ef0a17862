"""Formats claims and waiting requests for the tables of the command line and for `shoal top`.

A claim is a lease on a node's resources. A waiter is a request for a claim that is still in the wait queue. The
functions take rows of the agent's API responses.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from ..protocol.evictions import EVICTED_FOR_WAITER, EVICTED_FROM_NODE
from .output import TableRow, format_age_ms

# A GPU is shown as idle only after it has been unused for this many seconds.
_MIN_IDLE_SECONDS = 60
# The unit pairs for showing a time in two parts, such as `1h59m`. Each tuple holds the seconds in the large unit, the
# seconds in the small unit, and the suffix of the small unit.
_TIME_UNIT_PAIRS = (86400, 3600, "h"), (3600, 60, "m")
_NOTE_BY_YIELDING_RULE = {
    "guarantee": "may be evicted: beyond its user's guaranteed GPUs",
    "preemptible": "may be evicted: preemptible",
}


def format_gpu_share(claim: TableRow) -> str:
    """Formats the fraction of a GPU that a claim holds, such as `0.25`. Returns "" for whole GPUs or no GPU."""
    return "" if claim.get("gpu_share") in (None, 0, 1) else f"{claim['gpu_share']:g}"


def qualified_job_id(row: TableRow) -> str:
    """Returns the cluster-wide job id of a claim or waiting request, such as `17_3@gpu1`, or "" without a job."""
    job_id = row.get("job") or ""
    # A job id already includes a node name if another node has taken over the job's queue.
    if not job_id or "@" in job_id:
        return job_id
    return f"{job_id}@{row['holder_name']}"


def format_requested_resources(waiter: TableRow) -> str:
    """Formats the resources that a waiting request asks for, with the prefix `N x` if it asks for N claims."""
    copies = waiter.get("copies", 1)
    return f"{copies} x {waiter['demand']}" if copies > 1 else waiter["demand"]


def format_time_until_end(claim: TableRow) -> str:
    """Formats the time until a claim ends, such as `1h59m`. Returns `-` if the claim has no fixed end."""
    seconds = claim.get("ends_s")
    # Show long times in two units. People plan by this time, so 1h59m must not be shortened to 1h.
    for large_unit_s, small_unit_s, small_suffix in _TIME_UNIT_PAIRS:
        if seconds is not None and seconds >= large_unit_s:
            remainder = round(seconds) % large_unit_s // small_unit_s
            return format_seconds(seconds) + (f"{remainder}{small_suffix}" if remainder else "")
    return format_seconds(seconds)


def format_gpu_idle_time(row: TableRow) -> str:
    """Formats how long the claimed GPUs have been idle, or returns "" if they have been idle only briefly.

    Short pauses are normal, for example while a job loads its data.
    """
    return format_seconds(row["idle_s"]) if (row.get("idle_s") or 0) >= _MIN_IDLE_SECONDS else ""


def format_yielding(claim: TableRow) -> str:
    """Returns why a claim can be evicted for waiting work, or when it can be for being idle; otherwise ""."""
    if rule := claim.get("yields"):
        return "beyond guarantee" if rule == "guarantee" else rule
    return "" if claim.get("yields_in_s") is None else f"in {format_seconds(claim['yields_in_s'])} if idle"


def format_yielding_note(claims: Sequence[TableRow], *, is_whole_job: bool) -> str:
    """Returns the most urgent news about evictions for the claims of one job or task, or "" if there is none.

    With `is_whole_job`, the news of an array begins with the tasks that it concerns, as in `17_3 and 2 more: `.
    """
    concerned, note = _most_urgent_yielding(claims)
    job_ids = dict.fromkeys((claim.get("job") or "").partition("@")[0] for claim in concerned)
    tasks = [job_id for job_id in job_ids if "_" in job_id]
    if not (is_whole_job and tasks):
        return note
    return f"{tasks[0]} and {len(tasks) - 1} more: {note}" if tasks[1:] else f"{tasks[0]}: {note}"


def _most_urgent_yielding(claims: Sequence[TableRow]) -> tuple[list[TableRow], str]:
    """Returns the claims that are nearest to an eviction, and the note about the first of them."""
    if evicted := [claim for claim in claims if claim.get("eviction")]:
        # The reason is missing if the claim had reached its time limit before.
        reason = re.search(f"({EVICTED_FROM_NODE}|{EVICTED_FOR_WAITER}).*", evicted[0].get("stopping") or "")
        return evicted, f"being {reason[0].removeprefix('was ') if reason else 'evicted'}"
    if idle := [claim for claim in claims if claim.get("yields_in_s") is not None]:
        idle.sort(key=lambda claim: claim["yields_in_s"])
        when = f"in {format_seconds(idle[0]['yields_in_s'])}" if idle[0]["yields_in_s"] else "now"
        return idle, f"while idle, may be evicted {when} for another user, and is then lost"
    for rule, note in _NOTE_BY_YIELDING_RULE.items():
        if yielding := [claim for claim in claims if claim.get("yields") == rule]:
            return yielding, note
    return [], ""


def format_stop_reason(claim: TableRow) -> str:
    """Returns why a claim is in its grace period before shutdown (such as "cancelled"), or else ""."""
    if claim.get("eviction"):
        return "evicted"
    if claim.get("cancelled"):
        return "cancelled"
    return "time limit" if claim.get("stopping") else ""


def format_claim_details(claim: TableRow) -> str:
    """Formats a claim's job id, note, GPU share, eviction and remaining time in parentheses, to follow a user's name.

    Returns "" if the claim has none of these details.
    """
    ending = "" if claim.get("ends_s") is None else f"ends in {format_time_until_end(claim)}"
    job_id = qualified_job_id(claim)
    job = f"job {job_id}" if job_id else ""
    eviction = "being evicted" if claim.get("eviction") else ""
    details = ", ".join(filter(None, (job, claim["note"], format_gpu_share(claim), eviction, ending)))
    return f" ({details})" if details else ""


def format_unclaimed_process(process: TableRow) -> str:
    """Describes a process that uses a GPU without having claimed that GPU, such as `ann (python, no claim)`."""
    reason = f"claim {process['stray_of']} was not given this GPU" if process.get("stray_of") else "no claim"
    return f"{process['user'] or '?'} ({process['name'] or process['pid']}, {reason})"


def format_seconds(seconds: float | None) -> str:
    """Formats seconds in their largest whole unit, such as `59s` or `2h`. Returns `-` for None."""
    return "-" if seconds is None else format_age_ms(round(seconds) * 1000)

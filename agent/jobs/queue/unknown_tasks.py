"""Tells a user what becomes of a task whose node is unreachable, and what they can do about it."""

from __future__ import annotations

import time
from collections.abc import Mapping
from typing import Any

from .batch import parse_job_id

POLL_SECONDS = 5.0
"""The longest time for which a client's request awaits a job. A task that becomes unknown does not end the request."""


class UnknownTaskWarnings:
    """Gives a client that waits for a job one warning for each unknown task, because the wait may then take a day."""

    def __init__(self) -> None:
        self._warned: set[tuple[str, bool]] = set()

    def take_new(self, summary: Mapping[str, Any]) -> list[str]:
        """Returns the warnings about a job's summary that have not been returned before."""
        task = summary["shown"]
        # Warn again about the same task once its time counts, because only then is there a forecast.
        news = (task["id"], task.get("lost_at") is None)
        if task["state"] != "unknown" or news in self._warned:
            return []
        self._warned.add(news)
        return [f"task {task['id']}: {explain_task_state(task, summary['id'])}"]


def explain_task_state(task: Mapping[str, Any], typed_id: str) -> str:
    """Returns the reason in a task's report. For an unknown task, it adds since when, until when, and how to rerun it.

    `typed_id` is the id by which this process reaches the task or its job. It may have a suffix such as `@alpha`.
    """
    reason = task["reason"] or ""
    # The field is also None if the queue is not running.
    if task.get("unknown_since") is None:
        return reason
    if task["lost_at"] is None:
        outlook = "--lost-after counts only while its node is dead and the submitting node hears another"
    else:
        outlook = f"it counts as lost at {_format_time(task['lost_at'])} (--lost-after)"
    task_id = parse_job_id(typed_id).replace(job=task["job"], task=task["task"])
    return (
        f"{reason}; unknown since {_format_time(task['unknown_since'])}; {outlook};"
        f" to rerun it now: shoal cancel {task_id} && shoal retry {task_id}"
    )


def _format_time(timestamp: float) -> str:
    return time.strftime("%b %d %H:%M", time.localtime(timestamp))

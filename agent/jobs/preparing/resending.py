"""Retries a job, and either renews its snapshot, or names the sent files that the user has changed since."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence
from typing import Any

from ...errors import Refused, ShoalError
from ..model.spec import FileSet, JobSpec
from ..queue.batch import JobId
from ..queue.client import QueueFinder
from ..queue.client_messages import ResendJob, RetryJob, SetTimeLimit
from ..queue.file_records import FileRecords
from ..queue.retrying import RetryResult, retry_job
from ..sending.changes import names_changed_since
from ..sending.paths import list_names
from ..sending.snapshot import FileChoice
from ..sending.unsent import refuse_paths_that_miss_copy


def retry_with_files(queues: QueueFinder, target: JobId, *, resend: bool) -> RetryResult:
    """Does what `retry_job` does; with `resend`, with a new snapshot. Raises ShoalError."""
    queue = queues.queue_of_job(target)
    job = _SentJob(queues, target, queue.call(SetTimeLimit(target=target))) if queue is queues.local_queue else None
    files = job and job.spec.files
    if job is None or files is None or not files.mirrors_changes:
        if resend:
            hint = "retry it on the node where you submitted it" if job is None else "submit it again"
            raise Refused(f"job {target} has no snapshot that --resend can renew", hint=hint)
        return retry_job(queues, RetryJob(target=target))

    if resend:
        request, warnings = job.with_new_snapshot(files)
        result = retry_job(queues, request)
        if not result.tasks:
            warnings.append(f"job {target} has your present files now, for any of its tasks that starts later")
    else:
        result = retry_job(queues, RetryJob(target=target))
        warnings = job.describe_changes(files) if result.tasks else []
    return result._replace(warnings=[*result.warnings, *warnings])


class _SentJob:
    """A job of this node's queue. `answer` is that of `SetTimeLimit`."""

    def __init__(self, queues: QueueFinder, target: JobId, answer: Mapping[str, Any]) -> None:
        self._queue = queues.local_queue
        self._target = target
        self._answer = answer
        self.spec = JobSpec.from_map(answer["spec"])

    def _task_values(self, files: FileSet) -> Sequence[bytes]:
        if not any(b"{}" in name for name in files.fetch):
            return ()
        tasks = (task for task in self._queue.list_tasks(self._target.replace(task=None)) if task["task"] is not None)
        return [os.fsencode(task["line"] or str(task["task"])) for task in tasks]

    def _present_script(self) -> tuple[bytes, bytes]:
        """Returns the name of the job's batch script and the text to store for it, or twice b"" if it has none."""
        if not (stored := self._answer.get("script")):
            return b"", b""
        from .slurm.script import reread_stored_script  # slow to import

        name = self.spec.arguments[int(self._answer["script_at"])]
        return name, reread_stored_script(os.path.join(self.spec.directory, name), stored)

    def with_new_snapshot(self, files: FileSet) -> tuple[ResendJob, list[str]]:
        choice = FileChoice(files, self._task_values(files))
        name, script = self._present_script()
        refuse_paths_that_miss_copy(self.spec, choice.files, choice.selection, script)
        unsent = [each for each in files.unsent if not choice.selection.has(each)]
        request = ResendJob(
            target=self._target, files=choice.store(is_durable=True).replace(unsent=unsent), script=script
        )
        warnings = choice.warnings()
        if script != self._answer.get("script", b"") and b"#SBATCH" in script:
            warnings.append(f"{os.fsdecode(name)} is sent anew, but its #SBATCH lines count as they were submitted")
        return request, warnings

    def describe_changes(self, files: FileSet) -> list[str]:
        changed: dict[bytes, None] = {}
        with contextlib.suppress(ShoalError, OSError):  # The retry does not depend on the user's folder.
            name, script = self._present_script()
            if script != self._answer.get("script", b""):
                changed[name] = None
            # Each task gets the present state of the names that it has changed itself.
            own = FileRecords(self._answer["queue_id"]).names_changed_by(JobId(job=self._answer["job"]))
            changed |= dict.fromkeys(
                each for each in names_changed_since(files, self._task_values(files)) if each not in own
            )
        if not changed:
            return []
        return [
            f"job {self._target} runs as submitted, without your changes to {list_names(changed)}; --resend sends them"
        ]

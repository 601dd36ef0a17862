"""Refuses a job with `--send` whose snapshot would lack what a job before it is yet to write."""

from __future__ import annotations

import contextlib
import os
from typing import TYPE_CHECKING

from ...errors import BadArgument, NoMatch
from ..model.spec import JobSpec
from ..queue.batch import BatchJob, parse_job_id
from ..queue.client import QueueFinder
from ..queue.client_messages import AwaitJob, SetTimeLimit
from ..sending.paths import name_of

if TYPE_CHECKING:
    from ..claiming.agent_client import JobClient


def check_earlier_jobs(agent: JobClient, batch: BatchJob) -> None:
    """Raises BadArgument if a job waits for an unfinished one that works in its directory without `--send`.

    shoal does not learn what such a job changes. Call this before the snapshot is taken.
    """
    queues, directory = QueueFinder(agent), os.path.realpath(batch.spec.directory)
    for target in map(parse_job_id, (*batch.after, *batch.after_any)):
        with contextlib.suppress(NoMatch):  # Queueing the job says so, and also refuses a job of another queue.
            if (queue := queues.queue_of_job(target)) is not queues.local_queue:
                continue
            if queue.call(AwaitJob(target=target))["is_over"]:
                continue
            earlier = JobSpec.from_map(queue.call(SetTimeLimit(target=target))["spec"])
            if earlier.files is None and name_of(os.path.realpath(earlier.directory), directory) is not None:
                raise BadArgument(
                    f"--after {target}: that job has no --send, so what it writes here would not be sent",
                    hint=f"give it --send and --fetch too, or submit this job after: shoal wait --job {target}",
                    path="after",
                )

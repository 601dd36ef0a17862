"""Turns a grant into the messages that prepare the copies of an attempt: command, variables and logs. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ....client.models.engine_jobs import SLOW_WAYS, job_notes, job_variables
from ....protocol.frames import REPLY_BYTES, encode
from ....protocol.worker_labels import DIGEST, ON_CPU
from ...detached.runner_messages import PrepareCopy
from ...model.spec import JobTerms, Variables, encode_variables, replace_login_variables, without_login_variables
from ..batch import BatchJob, JobId

if TYPE_CHECKING:
    import sqlite3

    from ..attempt import TaskAttempt


def build_prepare_messages(  # noqa: PLR0913 - the parts of an order
    batch: BatchJob,
    task: sqlite3.Row,
    attempt: TaskAttempt,
    answer: Mapping[str, Any],
    handover: str,
    *,
    login_variables: Variables | None,
) -> list[PrepareCopy]:
    """Returns the orders by rank. `answer`: that of `reserve`. Raises BadFrame if no link could carry them.

    `login_variables`: as for `Dispatcher`.
    """
    claims, number = answer["claims"], task["attempt"] + 1
    spec, named = batch.task_spec(attempt.job, attempt.task, task["line"], number)
    shown = JobId(job=attempt.job, task=attempt.task if batch.is_array else None)
    local = spec.variables if login_variables is None else replace_login_variables(spec.variables, login_variables)
    orders: list[PrepareCopy] = []
    for rank, claim in enumerate(claims):
        launch, is_local = spec.build_launch(claims, rank, handover), claim["node_id"] == claim["holder"]
        fields = {"job": attempt.job, "task": attempt.task, "rank": rank, "attempt": number}
        fields |= {"name": spec.name or "job", "node": claim["name"]}
        notes = job_notes(answer, spec.request)
        if number > 1:
            notes = [f"attempt {number} on {claim['name']}", *notes]
        default = f"{shown}{f'.{rank}' if len(claims) > 1 else ''}.log".encode()
        order = PrepareCopy(
            key=attempt.copy_key(rank),
            launch=launch.replace(assigned={**launch.assigned, **named, **encode_variables(job_variables(answer))}),
            terms=with_cpu_fallback_label(spec.terms, answer.get("need") or {}),
            variables=local if is_local else without_login_variables(spec.variables),
            is_local=is_local,
            log=batch.log_path(batch.log, fields) if batch.log else default,
            error_log=batch.error_log and batch.log_path(batch.error_log, fields),
            heading="".join(f"shoal: {note}\n" for note in notes),
            script=batch.script,
            script_at=batch.script_at,
            features=spec.required_features,
            agent_release=claim["launch"].get("version", ""),
        )
        encode(order.to_map(), REPLY_BYTES)  # in the link's own thread, this error would silence the node for all jobs
        orders.append(order)
    return orders


def with_cpu_fallback_label(terms: JobTerms, need: Mapping[str, Any]) -> JobTerms:
    """Returns the job's options, with the `ON_CPU` label if a supervised worker runs on the CPU for lack of a GPU.

    The label is added this late because only the grant's `need` tells how the worker runs.
    """
    labels = terms.labels or {}
    if DIGEST in labels and need.get("way") in SLOW_WAYS and need.get("may_use_gpus", True):
        return terms.replace(labels={**labels, ON_CPU: need["way"]})
    return terms

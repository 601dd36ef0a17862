"""Turns a grant into the orders that prepare the copies of an attempt: command, variables and logs. No I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ....client.models.engine_jobs import SLOW_WAYS, job_notes, job_variables
from ....protocol.frames import REPLY_BYTES, encode
from ....protocol.worker_labels import DIGEST, ON_CPU
from ...detached.runner_messages import PrepareCopy
from ...model.spec import JobTerms, Variables, as_bytes, at_login, portable
from ..batch import Batch, JobId

if TYPE_CHECKING:
    import sqlite3

    from ..attempt import TaskAttempt


def prepare_orders(  # noqa: PLR0913 - the parts of an order
    batch: Batch,
    task: sqlite3.Row,
    attempt: TaskAttempt,
    answer: Mapping[str, Any],
    handover: str,
    *,
    login: Variables | None,
) -> list[PrepareCopy]:
    """Returns the orders by rank. `answer`: that of `reserve`. Raises BadFrame if no link could carry them.

    `login`: as for `Dispatcher`.
    """
    claims, number = answer["claims"], task["attempt"] + 1
    spec, named = batch.task_spec(attempt.job, attempt.task, task["line"], number)
    shown = JobId(job=attempt.job, task=attempt.task if batch.is_array else None)
    local = spec.variables if login is None else at_login(spec.variables, login)
    orders: list[PrepareCopy] = []
    for rank, claim in enumerate(claims):
        launch, is_local = spec.launch(claims, rank, handover), claim["node_id"] == claim["holder"]
        fields = {"job": attempt.job, "task": attempt.task, "rank": rank, "attempt": number}
        fields |= {"name": spec.name or "job", "node": claim["name"]}
        notes = job_notes(answer, spec.request)
        if number > 1:
            notes = [f"attempt {number} on {claim['name']}", *notes]
        default = f"{shown}{f'.{rank}' if len(claims) > 1 else ''}.log".encode()
        order = PrepareCopy(
            key=attempt.key(rank),
            launch=launch.but(assigned={**launch.assigned, **named, **as_bytes(job_variables(answer))}),
            terms=with_way(spec.terms, answer.get("need") or {}),
            variables=local if is_local else portable(spec.variables),
            is_local=is_local,
            log=batch.log_path(batch.log, fields) if batch.log else default,
            error_log=batch.error_log and batch.log_path(batch.error_log, fields),
            heading="".join(f"shoal: {note}\n" for note in notes),
            script=batch.script,
            script_at=batch.script_at,
            features=spec.features,
            agent_release=claim["launch"].get("version", ""),
        )
        encode(order.to_map(), REPLY_BYTES)  # in the link's own thread, this error would silence the node for all jobs
        orders.append(order)
    return orders


def with_way(terms: JobTerms, need: Mapping[str, Any]) -> JobTerms:
    """Marks a supervised worker that is on the CPU for want of a GPU. Only the grant tells that."""
    labels = terms.labels or {}
    if DIGEST in labels and need.get("way") in SLOW_WAYS and need.get("may_use_gpus", True):
        return terms.but(labels={**labels, ON_CPU: need["way"]})
    return terms

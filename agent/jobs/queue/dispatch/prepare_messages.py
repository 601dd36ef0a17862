"""Builds the messages that tell a task's nodes what to run: its command, variables and log paths. No I/O."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from ....client.models.engine_jobs import CPU_RUN_MODES, collect_job_warnings, model_server_variables
from ....protocol.frames import REPLY_BYTES, encode
from ....protocol.worker_labels import DIGEST, ON_CPU
from ...detached.runner_messages import PrepareCopy
from ...model.spec import (
    JOB_NUMBER_VARIABLE,
    JobTerms,
    Variables,
    encode_variables,
    replace_login_variables,
    without_login_variables,
)
from ...sending.paths import copy_name_of_project
from ..batch import BatchJob, JobId
from ..store import last_attempt_of

if TYPE_CHECKING:
    import sqlite3

    from ..attempt import TaskAttempt


def build_prepare_messages(  # noqa: PLR0913 - each argument supplies a part of the messages
    batch: BatchJob,
    task: sqlite3.Row,
    attempt: TaskAttempt,
    answer: Mapping[str, Any],
    handover: str,
    *,
    login_variables: Variables | None,
) -> list[PrepareCopy]:
    """Builds the messages that tell a task's nodes what to run and where to log, one message for each copy.

    `answer` is the agent's answer to `reserve`, with the granted claims. `handover` is the secret with which the task's
    processes take those claims over.

    `login_variables` is given if this queue has moved here from another machine. On this node, they replace the
    submitter's login variables, which describe that other machine.

    Raises BadFrame if a message cannot be encoded, for example because it is too large.
    """
    # Work out the command and the variables that all copies have in common.
    claims = answer["claims"]
    attempt_number = task["attempt"] + 1
    spec, task_variables = batch.task_spec_and_variables(attempt.job, attempt.task, task["line"], attempt_number)
    shown_id = JobId(job=attempt.job, task=attempt.task if batch.is_array else None)
    local_variables = spec.variables
    if login_variables is not None:
        local_variables = replace_login_variables(spec.variables, login_variables)

    # A retry appends, as do tasks and copies that share a file, so that the job loses none of its own output.
    is_first = attempt_number == 1

    terms = with_cpu_fallback_label(spec.terms, answer.get("need") or {})
    messages: list[PrepareCopy] = []
    for rank, claim in enumerate(claims):
        # Add what is specific to this copy.
        launch = spec.build_launch(claims, rank, handover)
        assigned_variables = {**launch.assigned, **task_variables, **encode_variables(model_server_variables(answer))}
        is_local = claim["node_id"] == claim["holder"]

        # Collect the placeholders for the log's path, and the lines with which the log begins.
        placeholders = {"job": attempt.job, "task": attempt.task, "rank": rank, "attempt": attempt_number}
        placeholders |= {"name": spec.name or "job", "node": claim["name"]}
        rank_suffix = f".{rank}" if len(claims) > 1 else ""
        default_log = f"{shown_id}{rank_suffix}.log".encode()
        notes = collect_job_warnings(answer, spec.request)
        if attempt_number > 1:
            notes = [f"attempt {attempt_number} on {claim['name']}", *notes]

        message = PrepareCopy(
            key=attempt.id_of_copy(rank),
            launch=launch.replace(assigned=assigned_variables),
            terms=terms.replace(started_script=None) if is_local else terms,
            variables=local_variables if is_local else without_login_variables(spec.variables),
            is_local=is_local,
            log=batch.expand_log_pattern(batch.log, placeholders) if batch.log else default_log,
            error_log=batch.error_log and batch.expand_log_pattern(batch.error_log, placeholders),
            fallback_log=b"" if spec.files is None else default_log,
            truncates_log=is_first and batch.truncates_log and not batch.is_log_shared(batch.log),
            truncates_error_log=is_first and batch.truncates_error_log and not batch.is_log_shared(batch.error_log),
            heading="".join(f"shoal: {note}\n" for note in notes),
            script=batch.script,
            script_at=batch.script_at,
            features=spec.required_features,
            agent_release=claim["launch"].get("version", ""),
            files=spec.files,
            folder_names=_names_for_copy(batch, task, rank, task_variables[JOB_NUMBER_VARIABLE].decode()),
        )
        # Test that the message can be encoded. If that failed later, in the sending thread, it would break the
        # connection that all jobs on the node share.
        encode(message.to_map(), REPLY_BYTES)
        messages.append(message)
    return messages


def _names_for_copy(batch: BatchJob, task: sqlite3.Row, rank: int, job_number: str) -> list[str]:
    """Returns the names under which a copy with `--send` may run, so that all attempts of a task have the same path.

    Jobs that follow one another share their project's name, unless they may have to queue again by themselves. They
    could then find it taken.
    """
    if batch.spec.files is None:
        return []
    shared = copy_name_of_project(batch.spec.files.root)
    own = f"{shared}-{job_number}" + (f"_{task['number']}" if batch.is_array else "") + (f"-{rank}" if rank else "")
    if (previous := last_attempt_of(task)) is not None and previous.folders:
        shares = os.path.basename(previous.folders[rank]) == shared
    else:
        may_queue_again = batch.retries or batch.requeues or batch.spec.terms.is_preemptible
        shares = not (rank or batch.is_array or may_queue_again)
    return [shared, own] if shares else [own]


def with_cpu_fallback_label(terms: JobTerms, need: Mapping[str, Any]) -> JobTerms:
    """Returns the job's options, with the `ON_CPU` label if a supervised worker runs on the CPU for lack of a GPU.

    This cannot be done at submission. Only the agent's answer (`need`) says whether the worker runs on the CPU.
    """
    labels = terms.labels or {}
    if DIGEST in labels and need.get("way") in CPU_RUN_MODES and need.get("may_use_gpus", True):
        return terms.replace(labels={**labels, ON_CPU: need["way"]})
    return terms

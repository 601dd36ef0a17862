"""The plugin for submitit: `AutoExecutor(folder, cluster="shoal")`.

Each submission becomes a job in the user's job queue, and `map_array` becomes a job array. A job id has the form
`17@alpha`, or `17_3@alpha` for a task of an array, where `alpha` is the node that runs the job queue. What submitit
calls a task is a *copy* in shoal: one process of a gang-scheduled job.

submitit imports this module through entry points in every program and job that uses submitit. The job queue's code is
therefore imported only when needed. Each job also runs this module as its command.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
import sys
import threading
import time
import traceback
import uuid
from pathlib import Path
from typing import TYPE_CHECKING, Any, ClassVar

from ..errors import BadArgument, NoMatch, ShoalError, Unreachable
from .extras import missing_library

try:
    from submitit import helpers
    from submitit.core import core, job_environment, logger, utils
    from submitit.core.submission import process_job
except ModuleNotFoundError as _error:
    raise missing_library("shoal's executor", "submitit") from _error

if TYPE_CHECKING:
    from collections.abc import Generator

    from ..jobs import Job, QueueFinder

__all__ = ["ShoalExecutor"]

# Allow private names, because submitit's plugin interface consists of names with a leading underscore.
# pyright: reportPrivateUsage=false
# ruff: noqa: SLF001

# Maps shoal's job states to Slurm's state names, which submitit and its users test for.
_SLURM_STATE_NAMES = {
    "waiting": "PENDING", "running": "RUNNING", "done": "COMPLETED", "failed": "FAILED", "timeout": "TIMEOUT",
    "cancelled": "CANCELLED", "lost": "NODE_FAIL",
}  # fmt: skip
# The executor's parameters that are specific to shoal. None of these names may be a parameter of submitit's built-in
# executors, because AutoExecutor would then pass that parameter to shoal instead of to them.
_PLACEMENT_PARAMETERS = ("require", "node", "avoid", "ttl")
_RESOURCE_PARAMETERS = ("gpus", "gpu_memory", "resources")
_OTHER_PARAMETERS = ("grace", "max_running")
# The generic parameters that all of submitit's executors accept.
_GENERIC_PARAMETERS = ("name", "timeout_min", "mem_gb", "nodes", "cpus_per_task", "gpus_per_node", "tasks_per_node")
# The environment variable that names the node where the job was submitted. That name is part of each job id, because
# job numbers are only unique within one node's job queue.
_QUEUE_NODE_VARIABLE = "SHOAL_SUBMITIT_QUEUE"


@functools.cache
def _cached_queue_finder(node: str, _thread_id: int) -> QueueFinder:
    """Returns an object that finds and connects to the job queues on `node`.

    The result is cached for each thread, so that the thread's jobs share one ssh connection to a remote queue.
    """
    from ..jobs import JobClient, QueueFinder

    with JobClient(None) as agent:
        queues = QueueFinder(agent)
        # Look up the node's job queues now, because the agent client is closed after this block.
        queues.all_queues_of_node(node)
    return queues


@contextlib.contextmanager
def _open_job(job_id: str) -> Generator[Job]:
    """Yields shoal's handle for a job, which uses this thread's cached connection to the job queue."""
    from ..jobs import Job

    job = Job(job_id)
    job._known = _cached_queue_finder(job_id.partition("@")[2], threading.get_ident()).queue_of_job(job._target)
    try:
        yield job
    # Discard the cached connections, because this connection is lost, or was interrupted in the middle of a response.
    except (Unreachable, KeyboardInterrupt):
        _cached_queue_finder.cache_clear()
        raise


def _array_id_of_task(job_id: str) -> str:
    """Returns the id of the job array that a task belongs to, such as `17@alpha` for `17_3@alpha`."""
    number, _, node = job_id.partition("@")
    return f"{number.partition('_')[0]}@{node}"


class _QueueWatcher(core.InfoWatcher):
    """Caches the states of all jobs of this program. It sends one query to the job queue for each job array."""

    def update(self) -> None:
        """Refreshes the cached states of all unfinished jobs. Logs a warning for a job that cannot be queried."""
        for array_id in {_array_id_of_task(job_id) for job_id in self._registered - self._finished}:
            try:
                self.learn(array_id)
            except ShoalError as error:
                logger.get_logger().warning("the state of job %s is not known: %s", array_id, error)
        self._num_calls += 1
        self._last_status_check = time.time()

    def learn(self, job_id: str, *, wait: bool = False) -> None:
        """Notes the states of a job's tasks. A job that its queue has forgotten is not asked for again."""
        node = job_id.partition("@")[2]
        try:
            with _open_job(job_id) as job:
                if wait:
                    job.wait()
                tasks = job.tasks()
        except NoMatch:
            self._finished |= {each for each in self._registered if job_id in (each, _array_id_of_task(each))}
            return
        for task in tasks:
            own, state = f"{task['id'].partition('@')[0]}@{node}", _SLURM_STATE_NAMES.get(task["state"], "UNKNOWN")
            about = {"JobID": own, "State": state, "NodeList": task["node"], "Reason": task["reason"]}
            about |= {"NTasks": len(task["logs"]), "ExitCode": task["exit_code"]}
            self._info_dict[own] = {name: "" if value is None else str(value) for name, value in about.items()}
            if state not in ("PENDING", "RUNNING", "UNKNOWN"):
                self._finished.add(own)

    def get_state(self, job_id: str, mode: str = "standard") -> str:
        return self.get_info(job_id, mode).get("State", "UNKNOWN")

    def is_done(self, job_id: str, mode: str = "standard") -> bool:
        self.get_info(job_id, mode)
        return job_id in self._finished


_WATCHER = _QueueWatcher(delay_s=1)


class ShoalJob(core.Job[Any]):
    """submitit's handle for a shoal job, or for one task of a job array.

    The handle asks the job queue whether the job has finished, because a result file may be left from an earlier
    attempt.
    """

    watcher: core.InfoWatcher = _WATCHER

    def done(self, force_check: bool = False) -> bool:  # noqa: FBT001, FBT002 - submitit's signature
        if self.watcher.is_done(self.job_id, "force" if force_check else "standard"):
            return True
        # If the job queue has never reported on this job, as on a machine without an agent, look for the result file
        # instead.
        return not self.get_info("cache") and super().done()

    def wait(self) -> None:
        try:
            if not self.watcher.is_done(self.job_id, "cache"):
                _WATCHER.learn(self.job_id, wait=True)
        except ShoalError:
            super().wait()

    def cancel(self, check: bool = True) -> None:  # noqa: FBT001, FBT002 - submitit's signature
        with contextlib.suppress(*() if check else (ShoalError,)), _open_job(self.job_id) as job:
            job.cancel()

    def _get_outcome_and_result(self) -> tuple[str, Any]:
        """Says at once why shoal or a crash has ended the job. submitit would wait 15 s for a result file."""
        about = self.get_info("cache")
        state = about.get("State")
        if state not in (None, "COMPLETED") and not self.paths.result_pickle.exists():
            if state != "FAILED":
                raise utils.UncompletedJobError(f"Job {self.job_id} has no result (state: {state}): {about['Reason']}")
            if trace := self._find_traceback_of_any_rank(int(about["NTasks"] or 0)):
                return "error", trace
            if about["ExitCode"] != "1":  # no exception, so no file is on its way through a file server
                self._results_timeout_s = 0
        try:
            return super()._get_outcome_and_result()
        except utils.UncompletedJobError as error:
            if state is None:
                raise
            told = f"{error}\nOn {about['NodeList'] or 'no node'}: {about['Reason'] or 'done'}"
            told += "" if self.paths.stdout.exists() else f"; all nodes must share {self.paths.folder}"
            raise utils.UncompletedJobError(told) from None

    def _find_traceback_of_any_rank(self, copies: int) -> str:
        """Returns the traceback of the first of the job's processes that recorded an error, or "" if none did.

        When one process of a multi-process job fails, shoal stops the other processes, which then have no result of
        their own.
        """
        for rank in range(copies):
            with contextlib.suppress(FileNotFoundError):
                outcome, trace = utils.pickle_load(utils.JobPaths(self.paths._folder, self.job_id, rank).result_pickle)
                if outcome == "error":
                    return f"(in task {rank})\n{trace}"
        return ""


class ShoalExecutor(core.Executor):
    """A submitit executor that runs functions as shoal jobs.

    `max_num_timeout` is how many times a function with a `checkpoint` method is requeued after it reaches its time
    limit. `python` is the interpreter that the jobs run, by default the current one.
    """

    job_class: type[core.Job[Any]] = ShoalJob

    def __init__(self, folder: str | Path, max_num_timeout: int = 3, python: str | None = None) -> None:
        super().__init__(folder)
        self.max_num_timeout: int = max_num_timeout
        self.python: str = python or sys.executable

    @classmethod
    def affinity(cls) -> int:
        """Returns 0, so that merely installing shoal does not make AutoExecutor choose it by default."""
        return 0

    @classmethod
    def _valid_parameters(cls) -> set[str]:
        return {
            *_GENERIC_PARAMETERS,
            "stderr_to_stdout",
            *_PLACEMENT_PARAMETERS,
            *_RESOURCE_PARAMETERS,
            *_OTHER_PARAMETERS,
        }

    def _internal_update_parameters(self, **kwargs: Any) -> None:
        if unknown := sorted(kwargs.keys() - self._valid_parameters()):
            known = ", ".join(sorted(self._valid_parameters()))
            raise BadArgument(f"shoal's executor has no parameter {unknown[0]}", hint=f"it has {known}")
        self.parameters.update(kwargs)

    def _internal_process_submissions(self, delayed_submissions: list[utils.DelayedSubmission]) -> list[core.Job[Any]]:
        import shutil

        can_go_on = any(_has_checkpoint(each.function) for each in delayed_submissions)
        retries, count = self.max_num_timeout * can_go_on, len(delayed_submissions)
        # The names of the pickles hold the job's id. So they wait here, and a job that starts at once finds its own.
        staging = utils.JobPaths.get_first_id_independent_folder(self.folder) / f".shoal-{uuid.uuid4().hex}"
        staging.mkdir(parents=True)
        try:
            for index, delayed in enumerate(delayed_submissions):
                delayed.set_timeout(self.parameters.get("timeout_min") or 0, retries)
                delayed.dump(staging / str(index))
            number, node, copies = self._submit(staging, count, retries)
        except BaseException:
            shutil.rmtree(staging)
            raise
        ids = [f"{number}@{node}"] if count == 1 else [f"{number}_{index}@{node}" for index in range(count)]
        jobs: list[core.Job[Any]] = [ShoalJob(self.folder, job_id, range(copies)) for job_id in ids]
        for index, job in enumerate(jobs):
            _move_staged_pickle(staging / str(index), job.paths)
        shutil.rmtree(staging, ignore_errors=True)
        return jobs

    def _submit(self, staging: Path, count: int, retries: int) -> tuple[str, str, int]:
        """Returns the job's number, the node of its queue, and the number of copies of each task."""
        from ..client.value_warnings import log_once, value_warnings
        from ..jobs import AGENT_TIMEOUT_SECONDS, BatchJob, JobClient, build_job_spec, parse_job_options, submit_batch

        get, request = self.parameters.get, _job_options_from_parameters(self.parameters)
        with JobClient(None, AGENT_TIMEOUT_SECONDS) as agent:
            node = agent.show().name
            # Not arguments, in which `{}` would stand for the index.
            own = {"SUBMITIT_EXECUTOR": self.name(), "SUBMITIT_FOLDER": str(self.folder), _QUEUE_NODE_VARIABLE: node}
            options = parse_job_options(
                [self.python, "-u", "-m", __name__, staging.name],
                name=get("name") or "submitit",
                time=(get("timeout_min") or 0) * 60 or None,
                grace=get("grace"),
                distributed="copies" in request,
                env=os.environ | own,
                **request,
            )
            spec = build_job_spec(agent, options)
            log_once(value_warnings(agent, spec.request, typed=options.require))
            job_id = f"{{job}}{'_{task}' * (count > 1)}@{_escape_braces(node)}"
            paths = utils.JobPaths(_escape_braces(str(self.folder)), job_id, "{rank}")  # pyright: ignore[reportArgumentType]
            batch = BatchJob(spec=spec, max_running=get("max_running") or 0, retries=retries, retries_failures=False)
            errors = b"" if get("stderr_to_stdout") else os.fsencode(paths.stderr)
            batch = batch.replace(log=os.fsencode(paths.stdout), error_log=errors)
            return submit_batch(agent, batch, [*range(count)] if count > 1 else None).id, node, request.get("copies", 1)


def _job_options_from_parameters(parameters: dict[str, Any]) -> dict[str, Any]:
    """Returns the options for one copy. Each of submitit's tasks is a copy, with its part of a node's amounts."""
    get = parameters.get
    nodes, tasks, gpus = get("nodes") or 1, get("tasks_per_node") or 1, get("gpus_per_node") or 0
    if gpus > 1 and gpus % tasks:
        raise BadArgument(f"{tasks} tasks_per_node cannot have equal parts of {gpus} gpus_per_node")
    demand = {
        "cpus": get("cpus_per_task"),
        "memory": f"{round(get('mem_gb', 0) * 1024 / tasks)}MiB" if get("mem_gb") else None,
        "gpus": gpus // tasks or (1000 * gpus // tasks) / 1000 or None,
    }
    demand |= {name: parameters[name] for name in _RESOURCE_PARAMETERS if name in parameters}
    request = demand | {name: parameters[name] for name in _PLACEMENT_PARAMETERS if name in parameters}
    if nodes * tasks > 1:
        strategy = "strict_pack" if nodes == 1 else "strict_spread" if tasks == 1 else "pack"
        request |= {"copies": nodes * tasks, "strategy": strategy}
    return request


def _escape_braces(text: str) -> str:
    """Doubles the braces in `text`, so that they are not read as placeholders in a log file's name."""
    return text.replace("{", "{{").replace("}", "}}")


def _has_checkpoint(function: object) -> bool:
    return hasattr(function, "checkpoint") or hasattr(function, "__submitit_checkpoint__")


def _move_staged_pickle(staged: Path, paths: utils.JobPaths) -> None:
    """Moves a pickled function from the staging folder to the path where submitit expects it.

    Both the submitter and the job attempt this move, and whichever comes first succeeds.
    """
    paths.submitted_pickle.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileNotFoundError):
        staged.replace(paths.submitted_pickle)


class ShoalJobEnvironment(job_environment.JobEnvironment):
    """Tells code inside a submitit job about its job id, rank and hosts.

    Each process of a job sees only its own GPUs. So each process counts as a separate node, and its local rank is 0.
    """

    _env: ClassVar[dict[str, str]] = {
        "job_id": "SHOAL_JOB",
        "array_task_id": "SHOAL_TASK",
        **dict.fromkeys(("num_tasks", "num_nodes"), "SHOAL_WORLD_SIZE"),
        **dict.fromkeys(("node", "global_rank"), "SHOAL_RANK"),
    }

    @property
    def job_id(self) -> str:
        return f"{super().job_id}@{os.environ[_QUEUE_NODE_VARIABLE]}"

    @property
    def array_job_id(self) -> str | None:
        return self.array_task_id and self.raw_job_id

    @property
    def local_rank(self) -> int:
        return 0

    @property
    def hostnames(self) -> list[str]:
        return os.environ.get("SHOAL_ADDRESSES", self.hostname).split(",")

    def _handle_signals(self, paths: utils.JobPaths, submission: utils.DelayedSubmission) -> None:
        """Saves a checkpoint at SIGTERM, which comes at the time limit, at a cancel and at a node's shutdown."""
        declined, pid = paths.submitted_pickle.with_suffix(".declined"), os.getpid()
        if declined.exists():
            if self.global_rank == 0:
                declined.unlink()
            raise utils.UncompletedJobError("Job not requeued: it timed out, and gave no checkpoint.")

        def save_and_exit(number: int, _frame: object) -> None:
            if os.getpid() != pid:  # a forked worker has inherited the handler
                os._exit(128 + number)
            # The workers of a DataLoader have got the signal too, and PyTorch's handler would raise an error here.
            signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
            if self.global_rank:  # the first copy may need the others for its checkpoint
                return
            signal.signal(number, signal.SIG_IGN)
            left = submission._timeout_countdown
            if job_environment._checkpoint(submission, paths.submitted_pickle, left - 1) and left > 0:
                declined.touch()
            sys.exit(128 + number)

        if submission._timeout_countdown > 0 or _has_checkpoint(submission.function):
            signal.signal(signal.SIGTERM, save_and_exit)


def _patch_torch_helper_to_keep_gpus() -> None:
    """Patches submitit's PyTorch helper so that it leaves CUDA_VISIBLE_DEVICES alone.

    The helper would select GPU 0, which is correct only if a cgroup hides the machine's other GPUs.
    """
    export = helpers.TorchDistributedEnvironment.export

    def export_without_selecting_gpus(self: Any, *_arguments: bool, **_keywords: bool) -> Any:
        return export(self, set_cuda_visible_devices=False, overwrite=True)

    helpers.TorchDistributedEnvironment.export = export_without_selecting_gpus  # pyright: ignore[reportAttributeAccessIssue]


def _capture_hydra_task_errors() -> list[BaseException]:
    """Returns a list that gets the error of a task of Hydra's, which returns it in place of raising it.

    That result must reach the sweeper as it is: one such as Optuna's may go on after a failure.
    """
    result, errors = utils.DelayedSubmission.result, list[BaseException]()

    def noticing(self: utils.DelayedSubmission) -> Any:
        value, hydra = result(self), sys.modules.get("hydra.core.utils")
        if hydra is not None and isinstance(value, hydra.JobReturn) and value.status is hydra.JobStatus.FAILED:
            error: BaseException = value._return_value
            trace = "".join(traceback.format_exception(error))
            sys.stderr.write(trace)
            if not os.path.sameopenfile(1, 2):  # `shoal logs` shows only the output
                sys.stdout.write(trace)
            error.add_note(f"In the job on {os.environ['SHOAL_NODE']}:\n{trace}")  # a pickle has no traceback
            errors.append(error)
        return value

    utils.DelayedSubmission.result = noticing
    return errors


def _run_submitted_function(staging_folder_name: str) -> None:
    """Runs the submitted function inside the job. Exits with status 1 if a Hydra task has failed."""
    folder, environment = os.environ["SUBMITIT_FOLDER"], ShoalJobEnvironment()
    staged = (
        utils.JobPaths.get_first_id_independent_folder(folder)
        / staging_folder_name
        / (environment.array_task_id or "0")
    )
    _move_staged_pickle(staged, environment.paths)
    environment.paths.result_pickle.unlink(missing_ok=True)
    _patch_torch_helper_to_keep_gpus()
    errors = _capture_hydra_task_errors()
    process_job(folder)
    if errors:
        sys.exit(1)


if __name__ == "__main__":
    _run_submitted_function(sys.argv[1])

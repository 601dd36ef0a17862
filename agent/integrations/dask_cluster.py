"""`ShoalCluster`: a Dask cluster whose scheduler runs in this process, and whose workers are shoal jobs."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Unpack

from distributed import Scheduler, Security, SpecCluster
from distributed.deploy.spec import ProcessInterface

from ...capabilities.support.interpreter import python_executable
from ...capabilities.values.amounts import parse_size_mb, parse_thousandths
from ..client import requests
from ..errors import ShoalError
from ..jobs import (
    AGENT_TIMEOUT_SECONDS,
    BatchJob,
    Job,
    JobClient,
    apply_node_choice,
    build_job_spec,
    host_of_address,
    parse_job_options,
    submit_batch,
    validate_request,
)
from . import dask_tls

if TYPE_CHECKING:
    from datetime import timedelta

    from ..client.hints import DemandKeywords

# A Dask worker exits after this many seconds without contact with its scheduler. Otherwise, killing the program that
# runs the scheduler would leave the workers' GPUs claimed.
_DEATH_TIMEOUT_SECONDS = 60
# Seconds between checks of whether a Dask worker's job has ended.
_JOB_POLL_SECONDS = 5.0
# Maximum seconds to wait for a Dask worker's job to stop after it is cancelled.
_JOB_STOP_TIMEOUT_SECONDS = 45.0
_TLS_VARIABLE_PREFIX = "DASK_DISTRIBUTED__COMM__TLS__"
# Log under Dask's own logger, so that the program's logging setup shows these messages together with Dask's.
_log = logging.getLogger("distributed.deploy.shoal")


class _WorkerJob(ProcessInterface):
    """One Dask worker that runs as a shoal job.

    `batch` describes the job to submit. The scheduler's address is appended to the job's command, and so are the
    `options` for Dask's `Nanny`, the process that runs the worker.
    """

    def __init__(self, scheduler: str, *, batch: BatchJob, **options: Any) -> None:
        super().__init__()  # pyright: ignore[reportUnknownMemberType]
        extra_arguments = (scheduler, "--spec", json.dumps({"cls": "distributed.Nanny", "opts": options}))
        self._batch = batch.replace(
            spec=batch.spec.replace(arguments=[*batch.spec.arguments, *map(os.fsencode, extra_arguments)])
        )
        self._monitor_task: asyncio.Task[None] | None = None
        self.job: Job | None = None

    async def start(self) -> None:
        self.job = await asyncio.to_thread(self._submit_job)
        self._monitor_task = asyncio.create_task(self._warn_if_job_fails(self.job))
        await super().start()

    def _submit_job(self) -> Job:
        with JobClient(None, AGENT_TIMEOUT_SECONDS) as agent:
            return submit_batch(agent, self._batch, None)

    async def _warn_if_job_fails(self, job: Job) -> None:
        """Polls the Dask worker's job until it ends, and logs a warning if the job did not succeed.

        Without the warning, Dask would wait silently and forever for a worker that fails before it connects.
        """
        task: dict[str, Any] = {"ended_at": None}
        while task["ended_at"] is None:
            await asyncio.sleep(_JOB_POLL_SECONDS)
            with contextlib.suppress(ShoalError):
                (task,) = await asyncio.to_thread(job.tasks)
        if task["state"] != "done":
            _log.warning("the worker of job %s has ended: %s; see shoal logs %s", job, task["reason"], job)

    async def close(self) -> None:
        if self._monitor_task is not None:
            self._monitor_task.cancel()
        if (job := self.job) is not None:
            try:
                await _run_in_thread_if_possible(job.cancel)
                await _run_in_thread_if_possible(job.wait, _JOB_STOP_TIMEOUT_SECONDS)
            except ShoalError as error:
                _log.warning("the worker of job %s may still run: %s", job, error)
        await super().close()


async def _run_in_thread_if_possible(function: Any, *arguments: Any) -> None:
    """Runs a blocking function in a thread, or directly if no thread can be started.

    Dask closes a forgotten cluster during interpreter shutdown, when threads can no longer be started.
    """
    try:
        running = asyncio.get_running_loop().run_in_executor(None, function, *arguments)
    except RuntimeError:
        function(*arguments)
    else:
        await running


class ShoalCluster(SpecCluster):
    """A Dask cluster that runs each worker as a shoal job.

    The requested resources, such as `gpus`, and the job options of `submit`, such as `require` and `time`, apply to
    each worker. A worker has one thread for each claimed CPU.

    `security=True` generates TLS keys that only this cluster has. `scheduler_options` are passed to Dask's `Scheduler`.
    `worker_options` are passed to Dask's `Nanny`, and must be serializable as JSON.

    Raises:
        NotReserved: no node could ever fit a worker.
    """

    def __init__(  # noqa: PLR0913 - the options of a job
        self,
        n_workers: int = 0,
        *,
        require: object = None,
        requirement: object = None,
        node: str | Iterable[str] | None = None,
        avoid: str | Iterable[str] = (),
        time: str | float | timedelta | None = None,
        ttl: str | float | timedelta | None = None,
        lost_after: str | float | timedelta | None = None,
        name: str = "dask-worker",
        security: Security | bool = True,
        scheduler_options: Mapping[str, Any] | None = None,
        worker_options: Mapping[str, Any] | None = None,
        asynchronous: bool = False,
        **demand: Unpack[DemandKeywords],
    ) -> None:
        """Validates the workers' job with the agent, and then starts the scheduler and `n_workers` workers.

        The class's docstring describes the other arguments.
        """
        if isinstance(security, Security):
            tls = security
        else:
            tls = dask_tls.Security.temporary() if security else Security()  # pyright: ignore[reportUnknownMemberType]

        # Describe the job of one worker, and have the agent validate it now, before any worker is submitted.
        job_options = parse_job_options(
            [python_executable(), "-m", "distributed.cli.dask_spec"],
            env=os.environ | _worker_tls_environment(tls), name=name, time=time, ttl=ttl, lost_after=lost_after,
            require=require, requirement=requirement, node=node, avoid=avoid,
            **requests.build_resource_arguments(demand),
        )  # fmt: skip
        with JobClient(None, AGENT_TIMEOUT_SECONDS) as agent:
            spec = build_job_spec(apply_node_choice(agent, job_options))
            batch = BatchJob(spec=spec, **job_options.checked_fields("batch"))
            validate_request(agent, batch)
            own_host = host_of_address(agent.call("show", {})["node"]["addr"])

        nanny_options = _build_nanny_options(spec.request, worker_options)
        worker_spec = {"cls": _WorkerJob, "options": nanny_options | {"batch": batch}}

        # The scheduler listens on this node's cluster address, unless the user has chosen a network interface.
        scheduler_defaults: dict[str, Any] = {} if "interface" in (scheduler_options or {}) else {"host": own_host}
        scheduler_defaults |= {"port": 0, "security": tls, "dashboard": True, "dashboard_address": "127.0.0.1:8787"}
        scheduler_options = scheduler_defaults | dict(scheduler_options or {})
        if tls.require_encryption:  # pyright: ignore[reportUnknownMemberType]
            scheduler_options["plugins"] = [*scheduler_options.get("plugins", ()), dask_tls.SchedulerPlugin()]
        super().__init__(  # pyright: ignore[reportUnknownMemberType]
            workers=dict.fromkeys(range(n_workers), worker_spec),
            scheduler={"cls": Scheduler, "options": scheduler_options},
            worker=worker_spec,
            security=tls,
            name=name,
            asynchronous=asynchronous,
        )


def _build_nanny_options(job_request: Mapping[str, Any], worker_options: Mapping[str, Any] | None) -> dict[str, Any]:
    """Returns the options for Dask's `Nanny` that limit a Dask worker to the CPUs and memory that its job claims.

    The user's `worker_options` take precedence.
    """
    nanny_options: dict[str, Any] = {
        "nthreads": max(1, parse_thousandths(job_request.get("cpus", 1)) // 1000),
        "death_timeout": _DEATH_TIMEOUT_SECONDS,
        # Bind the dashboard to loopback, because Dask's default serves plain HTTP on all interfaces.
        "dashboard_address": "127.0.0.1:0",
        **({"memory_limit": parse_size_mb(job_request["memory"]) << 20} if "memory" in job_request else {}),
        **(worker_options or {}),
    }
    # The options are later sent as JSON. Try that now, so that an error is raised here and not in Dask's event loop.
    json.dumps(nanny_options)
    return nanny_options


def _worker_tls_environment(security: Any) -> dict[str, str]:
    """Returns the environment variables that give a Dask worker its TLS keys from a Dask `Security` object.

    The keys go in the environment because other users can read a process's command line.
    """
    if not security.require_encryption:
        return {}
    settings = {
        "CA_FILE": security.tls_ca_file,
        "WORKER__KEY": security.tls_worker_key,
        "WORKER__CERT": security.tls_worker_cert,
        # A worker also needs the client's key, so that a task can submit further tasks.
        "CLIENT__KEY": security.tls_client_key,
        "CLIENT__CERT": security.tls_client_cert,
    }
    variables = {_TLS_VARIABLE_PREFIX + name: value for name, value in settings.items() if value}
    return {"DASK_DISTRIBUTED__COMM__REQUIRE_ENCRYPTION": "True"} | variables

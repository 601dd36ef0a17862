"""`ShoalCluster`: a Dask cluster with its scheduler in this process, and a job in the user's queue for each worker."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import sys
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Unpack

from distributed import Scheduler, Security, SpecCluster
from distributed.deploy.spec import ProcessInterface

from ...capabilities.values.amounts import parse_size_mb, parse_thousandths
from ..client import requests
from ..client.value_warnings import log_once, value_warnings
from ..errors import ShoalError
from ..jobs import (
    AGENT_TIMEOUT_SECONDS,
    BatchJob,
    Job,
    JobClient,
    build_job_spec,
    host_of_address,
    parse_job_options,
    submit_batch,
    validate_request,
)

if TYPE_CHECKING:
    from datetime import timedelta

    from ..client.hints import DemandKeywords

# Seconds after which a worker that finds no scheduler ends, so that a killed program leaves no GPU claimed.
_DEATH_SECONDS = 60
# Seconds between two looks at a worker's job, and the limit for its end after a cancel.
_WATCH_SECONDS, _END_SECONDS = 5.0, 45.0
_TLS = "DASK_DISTRIBUTED__COMM__TLS__"
# The program's own logging shows these, beside Dask's.
_log = logging.getLogger("distributed.deploy.shoal")


class _WorkerJob(ProcessInterface):
    """One worker. `batch` lacks the last arguments of its command. `options`: those of Dask's `Nanny`."""

    def __init__(self, scheduler: str, *, batch: BatchJob, **options: Any) -> None:
        super().__init__()  # pyright: ignore[reportUnknownMemberType]
        words = (scheduler, "--spec", json.dumps({"cls": "distributed.Nanny", "opts": options}))
        self._batch = batch.replace(
            spec=batch.spec.replace(arguments=[*batch.spec.arguments, *map(os.fsencode, words)])
        )
        self._watch: asyncio.Task[None] | None = None
        self.job: Job | None = None

    async def start(self) -> None:
        self.job = await asyncio.to_thread(self._submit)
        self._watch = asyncio.create_task(self._report_failure(self.job))
        await super().start()

    def _submit(self) -> Job:
        with JobClient(None, AGENT_TIMEOUT_SECONDS) as agent:
            return submit_batch(agent, self._batch, None)

    async def _report_failure(self, job: Job) -> None:
        """Dask would wait for ever, and silently, for a worker that fails before it connects."""
        task: dict[str, Any] = {"ended_at": None}
        while task["ended_at"] is None:
            await asyncio.sleep(_WATCH_SECONDS)
            with contextlib.suppress(ShoalError):
                (task,) = await asyncio.to_thread(job.tasks)
        if task["state"] != "done":
            _log.warning("the worker of job %s has ended: %s; see shoal logs %s", job, task["reason"], job)

    async def close(self) -> None:
        if self._watch is not None:
            self._watch.cancel()
        if (job := self.job) is not None:
            try:
                await _in_thread(job.cancel)
                await _in_thread(job.wait, _END_SECONDS)
            except ShoalError as error:
                _log.warning("the worker of job %s may still run: %s", job, error)
        await super().close()


async def _in_thread(function: Any, *arguments: Any) -> None:
    """Dask closes a forgotten cluster at the interpreter's exit, when no thread can be started any more."""
    try:
        running = asyncio.get_running_loop().run_in_executor(None, function, *arguments)
    except RuntimeError:
        function(*arguments)
    else:
        await running


class ShoalCluster(SpecCluster):
    """Dask workers as jobs. The demand and the keywords of `submit` are those of one worker.

    `security`: True makes keys for TLS that only this cluster has. `scheduler_options` and `worker_options` go to
    Dask's `Scheduler` and `Nanny`; the latter must be plain values. A worker has a thread for each claimed CPU.

    Raises:
        NotReserved: no node could ever fit a worker.
    """

    def __init__(  # noqa: PLR0913 - the options of a job
        self,
        n_workers: int = 0,
        *,
        require: object = None,
        requirement: object = None,
        node: str | None = None,
        avoid: str | Iterable[str] = (),
        time: str | float | timedelta | None = None,
        ttl: str | float | timedelta | None = None,
        name: str = "dask-worker",
        security: Security | bool = True,
        scheduler_options: Mapping[str, Any] | None = None,
        worker_options: Mapping[str, Any] | None = None,
        asynchronous: bool = False,
        **demand: Unpack[DemandKeywords],
    ) -> None:
        keys = security if isinstance(security, Security) else Security.temporary() if security else Security()  # pyright: ignore[reportUnknownMemberType]
        worker = parse_job_options(
            [sys.executable, "-m", "distributed.cli.dask_spec"],
            env=os.environ | _variables_of(keys), name=name, time=time, ttl=ttl,
            require=require, requirement=requirement, node=node, avoid=avoid, **requests.demand(demand),
        )  # fmt: skip
        with JobClient(None, AGENT_TIMEOUT_SECONDS) as agent:
            spec = build_job_spec(agent, worker)
            log_once(value_warnings(agent, spec.request, typed=worker.require))
            validate_request(agent, batch := BatchJob(spec=spec))
            host = host_of_address(agent.call("show", {})["node"]["addr"])
        options: dict[str, Any] = {
            "nthreads": max(1, parse_thousandths(spec.request.get("cpus", 1)) // 1000),
            "death_timeout": _DEATH_SECONDS,
            "dashboard_address": "127.0.0.1:0",  # plain HTTP, by default on all interfaces
            **({"memory_limit": parse_size_mb(spec.request["memory"]) << 20} if "memory" in spec.request else {}),
            **(worker_options or {}),
        }
        json.dumps(options)  # fails now, and not in the cluster's loop
        worker = {"cls": _WorkerJob, "options": options | {"batch": batch}}
        listening: dict[str, Any] = {} if "interface" in (scheduler_options or {}) else {"host": host}
        listening |= {"port": 0, "security": keys, "dashboard": True, "dashboard_address": "127.0.0.1:8787"}
        super().__init__(  # pyright: ignore[reportUnknownMemberType]
            workers=dict.fromkeys(range(n_workers), worker),
            scheduler={"cls": Scheduler, "options": listening | dict(scheduler_options or {})},
            worker=worker,
            security=keys,
            name=name,
            asynchronous=asynchronous,
        )


def _variables_of(keys: Any) -> dict[str, str]:
    """Returns a worker's part of a `Security` as Dask's settings. Unlike arguments, other users cannot read them."""
    if not keys.require_encryption:
        return {}
    own = {"CA_FILE": keys.tls_ca_file, "WORKER__KEY": keys.tls_worker_key, "WORKER__CERT": keys.tls_worker_cert}
    own |= {"CLIENT__KEY": keys.tls_client_key, "CLIENT__CERT": keys.tls_client_cert}  # for tasks that start tasks
    return {"DASK_DISTRIBUTED__COMM__REQUIRE_ENCRYPTION": "True"} | {
        _TLS + name: own[name] for name in own if own[name]
    }

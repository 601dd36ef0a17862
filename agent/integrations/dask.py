"""Dask: publishes workers, creates actors on reserved nodes, and offers `ShoalCluster`.

dask worker tcp://scheduler:8786 --preload shoal.agent.integrations.dask

trainer = create_actor(dask_client, Trainer, gpus=1)
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Unpack

from ...capabilities.values.values import KEY_PATTERN
from ..aio.client import Client as AsyncClient
from ..client.client import Client
from .adoption import reserved
from .extras import missing_library

try:
    from distributed import Future, WorkerPlugin
except ModuleNotFoundError as _error:
    raise missing_library("shoal's part for Dask", "distributed") from _error

from . import actor_process
from .dask_cluster import ShoalCluster

if TYPE_CHECKING:
    from ..client.hints import ReserveKeywords

__all__ = ["ShoalCluster", "ShoalPlugin", "create_actor", "dask_setup", "end_actor"]


class ShoalPlugin(WorkerPlugin):
    """Publishes each worker through the agent of its node: `client.register_plugin(ShoalPlugin())`."""

    name: str = "shoal"
    idempotent: bool = True

    def __init__(self, socket_path: str | None = None) -> None:
        self._socket_path = socket_path
        self._blocks: dict[str, contextlib.AsyncExitStack] = {}

    async def setup(self, worker: Any) -> None:
        """Publishes the worker. Its role is the id of its scheduler, which tells several Dask clusters apart."""
        scheduler = await worker.scheduler.identity()
        resources = {
            key: int(amount) for key, amount in worker.state.total_resources.items() if KEY_PATTERN.fullmatch(key)
        }
        labels = {"memory_mb": (worker.memory_manager.memory_limit or 0) >> 20, **resources}
        about: dict[str, Any] = {"roles": [scheduler["id"]], "slots": worker.state.nthreads, "labels": labels}
        async with contextlib.AsyncExitStack() as blocks:
            shoal = await blocks.enter_async_context(AsyncClient(self._socket_path))
            await blocks.enter_async_context(shoal.published("dask", worker.id, worker.address, **about))
            self._blocks[worker.id] = blocks.pop_all()

    async def teardown(self, worker: Any) -> None:
        if worker.id in self._blocks:
            await self._blocks.pop(worker.id).aclose()


async def dask_setup(worker: Any) -> None:
    """Adds the plugin to a worker that has this module as a preload."""
    await worker.plugin_add(ShoalPlugin(), catch_errors=False)


def create_actor(
    client: Any,
    cls: type,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    *,
    shoal: Client | None = None,
    **wanted: Unpack[ReserveKeywords],
) -> Any:
    """Returns a Dask actor of `cls(*args, **kwargs)`, on a node where `wanted` is reserved for it.

    The actor has a process of its own, which sees only the claimed GPUs. The claim ends with the actor: by
    `end_actor`, when its last handle is collected, or with its worker. `client`: a blocking `distributed.Client`.

    Raises:
        NotReserved: no node with a worker of this cluster has the demand free.
    """
    recipe = actor_process.cloudpickle.dumps((cls, tuple(args), dict(kwargs or {})))
    public = [name for name in dir(cls) if not name.startswith("_")]
    methods = [name for name in public if callable(getattr(cls, name))]
    attributes = [name for name in public if name not in methods]
    with reserved(shoal, "dask", client.scheduler_info()["id"], wanted) as (claim, worker):
        arguments = (claim, recipe, methods, attributes, cls.__name__)
        return client.submit(actor_process.start, *arguments, actor=True, pure=False, workers=[worker]).result()


def end_actor(actor: Any) -> None:
    """Ends an actor and its claim now. `del` is not enough: Dask's handles wait for the garbage collector."""
    actor.client.cancel(Future(actor.key, actor.client), force=True)

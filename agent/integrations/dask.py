"""The adapter for Dask: publishes Dask workers, creates actors on reserved nodes, and exports `ShoalCluster`.

Start each Dask worker with this module as a preload:

    dask worker tcp://scheduler:8786 --preload shoal.agent.integrations.dask

A program can then create actors:

    trainer = create_actor(dask_client, Trainer, gpus=1)
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Unpack

from ...capabilities.values.values import KEY_PATTERN
from ..aio.client import Client as AsyncClient
from ..client.client import Client
from ..errors import BadArgument
from .adoption import reserved
from .extras import make_missing_library_error

try:
    from distributed import Future, WorkerPlugin
except ModuleNotFoundError as _error:
    raise make_missing_library_error("shoal's part for Dask", "distributed") from _error

from . import actor_process
from .dask_cluster import ShoalCluster

if TYPE_CHECKING:
    from ..client.hints import ReserveKeywords

__all__ = ["ShoalCluster", "ShoalPlugin", "create_actor", "dask_setup", "end_actor"]


class ShoalPlugin(WorkerPlugin):
    """A Dask plugin that publishes each Dask worker through the shoal agent on the worker's node.

    Install it with `client.register_plugin(ShoalPlugin())`.
    """

    name: str = "shoal"
    idempotent: bool = True

    def __init__(self, socket_path: str | None = None) -> None:
        self._socket_path = socket_path
        self._blocks: dict[str, contextlib.AsyncExitStack] = {}

    async def setup(self, worker: Any) -> None:
        """Publishes the Dask worker. Its role is set to the scheduler's id, to tell several Dask clusters apart."""
        scheduler = await worker.scheduler.identity()
        # Describe the Dask worker with labels: its memory limit in MiB, and its custom Dask resources. Skip any
        # resource whose name is not a valid label key.
        resources = {
            key: int(amount) for key, amount in worker.state.total_resources.items() if KEY_PATTERN.fullmatch(key)
        }
        labels = {"memory_mb": (worker.memory_manager.memory_limit or 0) >> 20, **resources}
        details: dict[str, Any] = {"roles": [scheduler["id"]], "slots": worker.state.nthreads, "labels": labels}
        async with contextlib.AsyncExitStack() as stack:
            shoal = await stack.enter_async_context(AsyncClient(self._socket_path))
            await stack.enter_async_context(shoal.published("dask", worker.id, worker.address, **details))
            self._blocks[worker.id] = stack.pop_all()

    async def teardown(self, worker: Any) -> None:
        """Withdraws the Dask worker from the shoal agent."""
        if worker.id in self._blocks:
            await self._blocks.pop(worker.id).aclose()


async def dask_setup(worker: Any) -> None:
    """Installs `ShoalPlugin` in a Dask worker. Dask calls this function when the module is given as `--preload`."""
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
    """Reserves resources on a node, creates the Dask actor `cls(*args, **kwargs)` there, and returns its handle.

    `client` is a blocking `distributed.Client`. The remaining keywords, such as `gpus`, are those of `Client.reserve`.

    The actor runs in its own process, which sees only the claimed GPUs. The claim is released when the actor ends:
    through `end_actor`, when its last handle is garbage collected, or when its Dask worker stops.

    Raises:
        NotReserved: no node with a worker of this Dask cluster has the requested resources free.
        BadArgument: `publish` is given, as by `supervise`.
    """
    if "publish" in wanted:
        raise _make_supervision_error()
    pickled_constructor_call = actor_process.cloudpickle.dumps((cls, tuple(args), dict(kwargs or {})))
    # The Dask worker holds only a proxy for the actor, so list the members that the proxy must forward.
    public_names = [name for name in dir(cls) if not name.startswith("_")]
    methods = [name for name in public_names if callable(getattr(cls, name))]
    attributes = [name for name in public_names if name not in methods]
    with reserved(shoal, "dask", client.scheduler_info()["id"], wanted) as (claim, worker):
        arguments = (claim, pickled_constructor_call, methods, attributes, cls.__name__)
        return client.submit(actor_process.start, *arguments, actor=True, pure=False, workers=[worker]).result()


def _make_supervision_error() -> BadArgument:
    return BadArgument(
        "a Dask actor cannot be a supervised worker, because it ends with its last handle, and has no address",
        hint="use ShoalCluster to keep Dask workers running, or create the actors in the run function of a pool",
        path="publish",
    )


# `supervise` reads this, and refuses before it starts anything.
vars(create_actor)["make_supervision_error"] = _make_supervision_error


def end_actor(actor: Any) -> None:
    """Stops an actor and releases its claim now.

    `del` is not enough, because Dask's actor handles are only freed by the garbage collector.
    """
    actor.client.cancel(Future(actor.key, actor.client), force=True)

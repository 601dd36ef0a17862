"""The adapter for Ray: publishes the nodes of a Ray cluster, and creates actors on reserved nodes.

ray.init("auto")
join()
trainer = create_actor(Trainer, gpus=1)
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Unpack

from ..client.client import Client
from ..errors import BadArgument, Unreachable
from .adoption import ActorClaim, await_published, find_worker, reserved

if TYPE_CHECKING:
    from ..client.hints import ReserveKeywords
    from ..client.values import Label, Worker

__all__ = ["create_actor", "join", "worker_of"]

# Import Ray dynamically, because it is too large to install just for the type checker.
_ray: Any = import_module("ray")
_strategies: Any = import_module("ray.util.scheduling_strategies")
# Ray options for an actor that outlives its creator, and that any Ray driver can look up by name.
_DETACHED_ACTOR_OPTIONS = {"namespace": "shoal", "lifetime": "detached"}


class _NodePublisher:
    """A Ray actor that keeps its Ray node published in shoal for as long as that Ray node runs."""

    def __init__(self) -> None:
        self._blocks = contextlib.ExitStack()
        self._node: str | None = None

    def publish(self, cluster: str, node: Mapping[str, Any]) -> str | None:
        """Publishes this Ray node, unless already done. Returns shoal's name for the node, or None without an agent."""
        resources = node["Resources"]
        labels = {"gpus": int(resources.get("GPU", 0)), "memory_mb": int(resources.get("memory", 0)) >> 20}
        details: dict[str, Any] = {"roles": [cluster], "slots": int(resources.get("CPU", 0)), "labels": labels}
        if self._node is None:
            with contextlib.suppress(Unreachable):
                shoal = Client()
                name = shoal.show().name
                self._blocks.enter_context(shoal.published("ray", node["NodeID"], node["NodeID"], **details))
                self._node = name
        return self._node


def _ray_cluster_name() -> str:
    """Returns a name for the current Ray cluster that is the same in all Ray drivers."""
    return _ray.get_runtime_context().get_session_name()[:64]


def _pin_to_node_strategy(node_id: str) -> Any:
    """Returns a Ray scheduling strategy that pins an actor to one Ray node."""
    return _strategies.NodeAffinitySchedulingStrategy(node_id, soft=False)


def join() -> list[str]:
    """Publishes each Ray node that has an agent, until that node stops. Returns the names that shoal has for them.

    Call it again after nodes were added.
    """
    publisher = _ray.remote(num_cpus=0)(_NodePublisher)
    lasting = {**_DETACHED_ACTOR_OPTIONS, "get_if_exists": True}
    nodes = [node for node in _ray.nodes() if node["Alive"]]
    asked = [
        publisher.options(name=node["NodeID"], scheduling_strategy=_pin_to_node_strategy(node["NodeID"]), **lasting)
        .remote()
        .publish.remote(_ray_cluster_name(), node)
        for node in nodes
    ]
    names = {node["NodeID"]: name for node, name in zip(nodes, _ray.get(asked), strict=True) if name is not None}
    await_published("ray", set(names))
    return sorted(names.values())


def create_actor(  # noqa: PLR0913 - each has a default
    cls: Any,
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    *,
    actor_options: Mapping[str, Any] | None = None,
    shoal: Client | None = None,
    publish: str | None = None,
    labels: Mapping[str, Label] | None = None,
    **wanted: Unpack[ReserveKeywords],
) -> Any:
    """Returns the handle of a Ray actor `cls(*args, **kwargs)`, on a node where `wanted` is reserved for it.

    The actor sees only the claimed GPUs, and the claim ends with it. `cls`: a class, with or without `@ray.remote`.
    `actor_options`: those of Ray's `.options()`. The actor is never restarted, because its claim would be gone.

    With `publish`, the actor is a worker of that name, and outlives its creator. It is ready when its constructor has
    ended, and any driver gets it by `ray.get_actor(worker.handle, namespace="shoal")`.
    `labels`: those of that worker.

    Raises:
        NotReserved: no node of this Ray cluster has the demand free.
    """
    # Ray keeps the class and the options of its decorator in these attributes.
    base, declared = getattr(cls, "__ray_actor_class__", cls), getattr(cls, "_default_options", {})
    options: dict[str, Any] = {"num_cpus": 0, **declared, **(actor_options or {}), "num_gpus": 0, "max_restarts": 0}
    if publish is not None and (clash := next(filter(options.get, ("name", "namespace")), None)):
        hint = "callers find a worker by its published name"
        raise BadArgument(f"with publish, shoal chooses the actor's {clash}", hint=hint, path="actor_options")
    with reserved(shoal, "ray", _ray_cluster_name(), wanted, publish, labels=labels) as (claim, node_id):
        if publish is not None:
            options |= {**_DETACHED_ACTOR_OPTIONS, "name": _worker_actor_name(claim)}
        runtime_env: dict[str, Any] = dict(options.get("runtime_env") or {})
        variables: dict[str, str] = runtime_env.get("env_vars") or {}
        # With a variable of its own, the actor gets a new worker, and not one in which a task has started CUDA.
        runtime_env["env_vars"] = {**variables, "SHOAL_CLAIM": claim.claim.claim_id}
        options |= {"runtime_env": runtime_env, "scheduling_strategy": _pin_to_node_strategy(node_id)}
        remote = _ray.remote(
            _make_claim_holding_subclass(base, claim, keeps_threads="OMP_NUM_THREADS" in variables)
        ).options(**options)
        actor = remote.remote(*args, **(kwargs or {}))
        try:
            _ray.get(actor.__ray_ready__.remote())
            if publish is not None:
                claim.await_ready(shoal)
        except BaseException:
            _ray.kill(actor)
            raise
    return actor


def worker_of(actor: Any, *, shoal: Client | None = None) -> Worker:
    """Returns shoal's entry for an actor that was created with `publish`, including its `node` and `claim_id`.

    Raises:
        NoMatch: the actor has stopped, or was created without `publish`.
    """
    return find_worker(shoal, lambda worker: worker.labels.get("ray_actor") == actor._actor_id.hex())  # noqa: SLF001


def _worker_actor_name(claim: ActorClaim) -> str:
    """Returns the Ray name for an actor that is published as a worker.

    The name contains the claim's fencing token and not the claim id, because the user may have chosen that id and used
    it before.
    """
    return f"{claim.claim.get('publish')}-{claim.claim.node_id[:8]}-{claim.claim.fence}"


class _CallOnUnpickle:
    """An object that calls a function in whichever process unpickles the object."""

    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function

    def __reduce__(self) -> tuple[Any, ...]:
        return self._function, ()


def _serve(claim: ActorClaim) -> None:
    """Publishes the current Ray actor as a ready worker. Runs in the actor's process, after its constructor."""
    claim.serve(_worker_actor_name(claim), {"ray_actor": _ray.get_runtime_context().get_actor_id()})


def _make_claim_holding_subclass(base: Any, claim: ActorClaim, *, keeps_threads: bool) -> type:
    """Returns a subclass that has the claim's environment before `base` is imported, and adopts the claim at its start.

    CUDA reads its variables once, often at an import. A `runtime_env` cannot select the GPUs, because the tasks that
    the actor starts on other nodes would inherit it. But Ray's worker unpickles the bases of a class in their order.
    """
    serve = _serve if "publish" in claim.claim else None  # a node of release 0.3 could not unpickle this function

    def construct(self: object, *args: Any, **kwargs: Any) -> None:
        claim.adopt(keeps_threads=keeps_threads)
        base.__init__(self, *args, **kwargs)
        if serve is not None:
            serve(claim)

    first = type("Selecting", (), {"_shoal": _CallOnUnpickle(partial(claim.select, keeps_threads=keeps_threads))})
    return type(base.__name__, (first, base), {"__init__": construct, "__module__": base.__module__})

"""Thespian: publishes an actor system, and creates actors on reserved nodes. It needs a `multiproc` system base.

join(system)
trainer = create_actor(system, Trainer, gpus=1)
"""

from __future__ import annotations

import contextlib
import pkgutil
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Unpack, cast

from thespian.actors import (  # pyright: ignore[reportMissingTypeStubs]
    Actor,
    ActorAddress,
    ActorExitRequest,
    ActorSystemMessage,
    ChildActorExited,
    NoCompatibleSystemForActor,
    PoisonMessage,
)
from thespian.system.messages.status import (  # pyright: ignore[reportMissingTypeStubs]
    Thespian_ActorStatus,
    Thespian_StatusReq,
)
from thespian.system.transport.IPBase import TCPv4ActorAddress  # pyright: ignore[reportMissingTypeStubs]

from ..client.client import Client
from ..errors import BadArgument, DeadlinePassed, ShoalError
from .adoption import find_worker, reserved

if TYPE_CHECKING:
    from ..client.hints import ReserveKeywords
    from ..client.values import Label, Worker

__all__ = ["address_of", "create_actor", "join", "worker_of"]

# The capability that tells actor systems apart, and the requirement that names the class to create.
_SYSTEM, _CLASS = "shoal.system", "shoal.class"
# Limit in seconds for an actor to start and answer.
_START_SECONDS = 60.0
# Limit in seconds for the convention to learn of a system that has just joined. Gossip is often faster.
_NEWS_SECONDS = 5.0


class _SystemPublisher(Actor):
    """Keeps its actor system published until that shuts down."""

    @staticmethod
    def actorSystemCapabilityCheck(capabilities: Mapping[str, Any], requirements: Mapping[str, Any]) -> bool:  # noqa: N802
        return capabilities.get(_SYSTEM) == requirements[_SYSTEM]

    def __init__(self) -> None:
        self._blocks = contextlib.ExitStack()

    def receiveMessage(self, message: Any, sender: Any) -> None:  # noqa: N802 # pyright: ignore[reportIncompatibleMethodOverride]
        me: Any = self
        if isinstance(message, ActorSystemMessage):
            return
        socket_path, name = message
        try:
            self._blocks.close()
            me.send(sender, self._blocks.enter_context(Client(socket_path).published("thespian", name, name)))
        except ShoalError as error:
            me.send(sender, error)


class _ClaimHolder(Actor):
    """The parent of an actor. It adopts the claim, passes its environment on to the actor, and exits after it."""

    @staticmethod
    def actorSystemCapabilityCheck(capabilities: Mapping[str, Any], requirements: Mapping[str, Any]) -> bool:  # noqa: N802
        # This runs in the process that all actors are forked from, so it must not import the actor's module.
        return capabilities.get(_SYSTEM) == requirements[_SYSTEM]

    def __init__(self, capabilities: Mapping[str, Any]) -> None:
        self._capabilities = capabilities
        self._claim: Any = None

    def receiveMessage(self, message: Any, sender: Any) -> None:  # noqa: N802 # pyright: ignore[reportIncompatibleMethodOverride]
        me: Any = self
        if isinstance(message, ChildActorExited):
            me.send(me.myAddress, ActorExitRequest())
        if isinstance(message, Thespian_ActorStatus):
            self._serve(message)
        if not isinstance(message, tuple):
            return
        self._claim, requirements, *creator = cast("tuple[Any, ...]", message)
        try:
            self._claim.adopt(keeps_threads=True)
            # An actor that refuses this system would be created in another one, without a claim.
            answer = self._refusal(requirements) or me.createActor(requirements[_CLASS], requirements)
        except ShoalError as error:
            answer = error
        me.send(creator[0] if creator else sender, answer)
        if not isinstance(answer, ActorAddress):
            me.send(me.myAddress, ActorExitRequest())
        elif creator:  # Thespian answers this for the actor, as soon as its constructor has ended
            me.send(answer, Thespian_StatusReq())

    def _serve(self, status: Any) -> None:
        try:
            self._claim.serve(_handle(status.actorAddress))
        except ShoalError:  # the claim has ended meanwhile
            cast("Any", self).send(status.actorAddress, ActorExitRequest())

    def _refusal(self, requirements: Mapping[str, Any]) -> str:
        try:
            check = getattr(pkgutil.resolve_name(requirements[_CLASS]), "actorSystemCapabilityCheck", None)
            return (
                ""
                if check is None or check(self._capabilities, requirements)
                else "the capability check refuses the claimed node"
            )
        except Exception as error:  # noqa: BLE001 - the user's module; raised again in the creator
            return f"loading on the claimed node fails with {error!r}"


class _WorkerLauncher(Actor):
    """Creates the claim holder of a worker, on the worker's node.

    An actor ends with its parent, and that of `createActor` is the creator's system. But the parent of an actor with a
    global name is the system in which it was asked for.
    """

    @staticmethod
    def actorSystemCapabilityCheck(capabilities: Mapping[str, Any], requirements: Mapping[str, Any]) -> bool:  # noqa: N802
        return capabilities.get(_SYSTEM) == requirements[_SYSTEM]

    def receiveMessage(self, message: Any, sender: Any) -> None:  # noqa: N802 # pyright: ignore[reportIncompatibleMethodOverride]
        me: Any = self
        if not isinstance(message, ActorSystemMessage):
            claim, requirements = message
            holder = me.createActor(_ClaimHolder, requirements, globalName=f"shoal-claim-{claim.claim.fence}")
            me.send(holder, (claim, requirements, sender))


def join(system: Any, socket_path: str | None = None) -> None:
    """Publishes an `ActorSystem` of this machine, until it is shut down."""
    with Client(socket_path) as shoal:
        name = f"{shoal.hello()['node_id']}-{system.capabilities.get('Admin Port', 'main')}"
    system.updateCapability(_SYSTEM, name)
    _start(system, _SystemPublisher, {_SYSTEM: name}, (shoal.socket_path, name), global_name=f"shoal-{name}")


def create_actor(  # noqa: PLR0913 - each has a default
    system: Any,
    cls: type | str,
    requirements: Mapping[str, Any] | None = None,
    *,
    shoal: Client | None = None,
    publish: str | None = None,
    labels: Mapping[str, Label] | None = None,
    **wanted: Unpack[ReserveKeywords],
) -> Any:
    """Returns the address of a new actor of `cls`, on a node where `wanted` is reserved for it.

    The actor sees only the claimed GPUs, and the claim ends with it. `requirements`: for its capability check.

    With `publish`, the actor is a worker of that name, and outlives its creator's system. It is ready when its
    constructor has ended, and `address_of(worker.handle)` is its address. That needs `multiprocTCPBase`.
    `labels`: those of that worker.

    Raises:
        NotReserved: no node with an actor system has the demand free.
    """
    name = cls if isinstance(cls, str) else f"{cls.__module__}.{cls.__name__}"
    if publish is not None and (problem := _why_no_handles(system.capabilities)):
        raise BadArgument(f"an actor of this system cannot be published: {problem}", path="publish")
    with reserved(shoal, "thespian", None, wanted, publish, labels=labels) as (claim, handle):
        required = {**(requirements or {}), _SYSTEM: handle, _CLASS: name}
        if publish is None:
            return _start(system, _ClaimHolder, required, (claim, required))
        actor = _start(system, _WorkerLauncher, required, (claim, required))
        claim.await_ready(shoal)
        return actor


def address_of(handle: str) -> Any:
    """Returns the address of a worker's actor, for `ask` and `tell`. Raises BadArgument if the worker has none yet."""
    host, _, port = handle.rpartition(":")
    if not host or not port.isdecimal():
        hint = "a worker that is starting has no handle yet"
        raise BadArgument(f"argument handle: expected HOST:PORT, got {handle!r}", hint=hint, path="handle")
    return ActorAddress(TCPv4ActorAddress(host, int(port)))


def worker_of(actor: Any, *, shoal: Client | None = None) -> Worker:
    """Returns the worker of an actor that was created with `publish`, with its `node` and `claim_id`.

    Raises:
        NoMatch: the actor is no worker now.
    """
    return find_worker(shoal, lambda worker: worker.handle == _handle(actor))


def _handle(address: Any) -> str:
    """Thespian's addresses travel only as pickles, which nobody should load from gossip."""
    host, port = address.addressDetails.sockname
    return f"{host}:{port}"


def _why_no_handles(capabilities: Mapping[str, Any]) -> str:
    if capabilities.get("Thespian ActorSystem Name", "multiprocTCPBase") != "multiprocTCPBase":
        return "its base is not multiprocTCPBase"
    return (
        "it routes messages through its admin" if any(map(capabilities.get, ("Admin Routing", "Outbound Only"))) else ""
    )


def _create(system: Any, *arguments: object) -> Any:
    until = time.monotonic() + _NEWS_SECONDS
    while time.monotonic() < until:
        with contextlib.suppress(NoCompatibleSystemForActor):
            return system.createActor(*arguments)
        time.sleep(0.1)
    return system.createActor(*arguments)


def _start(
    system: Any, cls: type, requirements: Mapping[str, Any], message: object, global_name: str | None = None
) -> Any:
    """Creates an actor, and returns its answer to the message. Ends the actor if it fails."""
    # An endpoint of our own takes no answer that is for the caller, and lets a supervisor start in several threads.
    private = system.private()
    own = private.__enter__()
    with contextlib.ExitStack() as stack:
        stack.callback(private.__exit__, None, None, None)  # it would stay open after an exception
        actor = _create(own, cls, requirements, global_name)
        with contextlib.ExitStack() as ending:
            ending.callback(own.tell, actor, ActorExitRequest())
            answer = own.ask(actor, message, _START_SECONDS)
            if answer is None:
                raise DeadlinePassed(f"the actor did not start within {_START_SECONDS:.0f} s")
            if isinstance(answer, PoisonMessage):
                raise ShoalError(f"the actor failed to start: {answer.details}")  # pyright: ignore[reportUnknownMemberType]
            if cls is not _SystemPublisher and isinstance(answer, str):
                raise NoCompatibleSystemForActor(requirements[_CLASS], answer)
            if isinstance(answer, ShoalError):
                raise answer
            if cls is not _WorkerLauncher:
                ending.pop_all()
    return answer

"""Thespian: publishes an actor system, and creates actors on reserved nodes. It needs a `multiproc` system base.

join(system)
trainer = create_actor(system, Trainer, gpus=1)
"""

from __future__ import annotations

import contextlib
import pkgutil
import time
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Unpack

from thespian.actors import (  # pyright: ignore[reportMissingTypeStubs]
    Actor,
    ActorExitRequest,
    ActorSystemMessage,
    ChildActorExited,
    NoCompatibleSystemForActor,
    PoisonMessage,
)

from ..client.client import Client
from ..errors import DeadlinePassed, ShoalError
from .adoption import reserved

if TYPE_CHECKING:
    from ..client.hints import ReserveKeywords

__all__ = ["create_actor", "join"]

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

    def receiveMessage(self, message: Any, sender: Any) -> None:  # noqa: N802 # pyright: ignore[reportIncompatibleMethodOverride]
        me: Any = self
        if isinstance(message, ChildActorExited):
            me.send(me.myAddress, ActorExitRequest())
        if isinstance(message, ActorSystemMessage):
            return
        claim, requirements = message
        try:
            claim.adopt(keeps_threads=True)
            # An actor that refuses this system would be created in another one, without a claim.
            refusal = self._refusal(requirements)
            me.send(sender, refusal or me.createActor(requirements[_CLASS], requirements))
        except ShoalError as error:
            me.send(sender, error)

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


def join(system: Any, socket_path: str | None = None) -> None:
    """Publishes an `ActorSystem` of this machine, until it is shut down."""
    with Client(socket_path) as shoal:
        name = f"{shoal.hello()['node_id']}-{system.capabilities.get('Admin Port', 'main')}"
    system.updateCapability(_SYSTEM, name)
    _start(system, _SystemPublisher, {_SYSTEM: name}, (shoal.socket_path, name), global_name=f"shoal-{name}")


def create_actor(
    system: Any,
    cls: type | str,
    requirements: Mapping[str, Any] | None = None,
    *,
    shoal: Client | None = None,
    **wanted: Unpack[ReserveKeywords],
) -> Any:
    """Returns the address of a new actor of `cls`, on a node where `wanted` is reserved for it.

    The actor sees only the claimed GPUs, and the claim ends with it. `requirements`: for its capability check.

    Raises:
        NotReserved: no node with an actor system has the demand free.
    """
    name = cls if isinstance(cls, str) else f"{cls.__module__}.{cls.__name__}"
    with reserved(shoal, "thespian", None, wanted) as (claim, handle):
        required = {**(requirements or {}), _SYSTEM: handle, _CLASS: name}
        return _start(system, _ClaimHolder, required, (claim, required))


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
    actor = _create(system, cls, requirements, global_name)
    try:
        with system.private() as own:  # so that no answer for the caller is taken
            answer = own.ask(actor, message, _START_SECONDS)
        if answer is None:
            raise DeadlinePassed(f"the actor did not start within {_START_SECONDS:.0f} s")  # noqa: TRY301
        if isinstance(answer, PoisonMessage):
            raise ShoalError(f"the actor failed to start: {answer.details}")  # noqa: TRY301 # pyright: ignore[reportUnknownMemberType]
        if cls is _ClaimHolder and isinstance(answer, str):
            raise NoCompatibleSystemForActor(requirements[_CLASS], answer)  # noqa: TRY301
        if isinstance(answer, ShoalError):
            raise answer  # noqa: TRY301
    except BaseException:
        system.tell(actor, ActorExitRequest())
        raise
    return answer

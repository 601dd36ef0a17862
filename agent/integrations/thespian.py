"""The adapter for Thespian: publishes an actor system, and creates actors on reserved nodes.

The actor system must have a `multiproc` system base.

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

# The key of the Thespian capability in which shoal stores a unique name for each actor system. An actor is pinned to
# one system by requiring that name.
_SYSTEM_CAPABILITY = "shoal.system"
# The key under which the name of the user's actor class, such as "train.Trainer", is passed in Thespian's dict of
# requirements.
_CLASS_REQUIREMENT = "shoal.class"
# Timeout in seconds for an actor to start and to reply to its first message.
_START_TIMEOUT_SECONDS = 60.0
# Maximum seconds to retry creating an actor while Thespian finds no suitable actor system. shoal often learns of a new
# actor system before Thespian does.
_SYSTEM_DISCOVERY_SECONDS = 5.0


class _SystemPublisher(Actor):
    """A Thespian actor that keeps its actor system published in shoal until that system shuts down."""

    @staticmethod
    def actorSystemCapabilityCheck(capabilities: Mapping[str, Any], requirements: Mapping[str, Any]) -> bool:  # noqa: N802
        return capabilities.get(_SYSTEM_CAPABILITY) == requirements[_SYSTEM_CAPABILITY]

    def __init__(self) -> None:
        self._blocks = contextlib.ExitStack()

    def receiveMessage(self, message: Any, sender: Any) -> None:  # noqa: N802 # pyright: ignore[reportIncompatibleMethodOverride]
        """Publishes the actor system on receiving `(socket_path, name)`. Replies with the agent's response or error."""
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
    """A Thespian actor that takes over a claim, and creates the user's actor as its child.

    The child inherits the environment variables that select the claimed GPUs. This parent exits when the child has
    exited.
    """

    @staticmethod
    def actorSystemCapabilityCheck(capabilities: Mapping[str, Any], requirements: Mapping[str, Any]) -> bool:  # noqa: N802
        # Do not import the user's actor class here. This check runs in the process from which Thespian forks all
        # actors, so they would all inherit the import.
        return capabilities.get(_SYSTEM_CAPABILITY) == requirements[_SYSTEM_CAPABILITY]

    def __init__(self, capabilities: Mapping[str, Any]) -> None:
        self._capabilities = capabilities
        self._claim: Any = None

    def receiveMessage(self, message: Any, sender: Any) -> None:  # noqa: N802 # pyright: ignore[reportIncompatibleMethodOverride]
        """Handles a request to create the user's actor on a claim, and Thespian's later reports on that child actor.

        The request is `(claim, requirements)`. If the actor is to be published as a worker, a third item is the address
        to reply to. The reply is one of:
        - the address of the new child actor;
        - a text that says why the child cannot run in this actor system;
        - a ShoalError.
        """
        me: Any = self
        # Exit when the user's actor has exited, so that the claim is released.
        if isinstance(message, ChildActorExited):
            me.send(me.myAddress, ActorExitRequest())
        if isinstance(message, Thespian_ActorStatus):
            self._publish_child_as_ready(message)
        if not isinstance(message, tuple):
            return

        # The message is the request to create the actor. Take over the claim, create the actor, and reply.
        self._claim, requirements, *worker_reply_to = cast("tuple[Any, ...]", message)
        try:
            self._claim.adopt(keeps_threads=True)
            # Check first that the user's actor class accepts this actor system. If it did not, Thespian would create
            # the actor in another system, where no resources are claimed for it.
            reply = self._reason_actor_cannot_run_here(requirements) or me.createActor(
                requirements[_CLASS_REQUIREMENT], requirements
            )
        except ShoalError as error:
            reply = error
        me.send(worker_reply_to[0] if worker_reply_to else sender, reply)

        # If the user's actor could not be created, exit in order to release the claim.
        if not isinstance(reply, ActorAddress):
            me.send(me.myAddress, ActorExitRequest())
        elif worker_reply_to:
            # Find out when the child is ready by sending it a status request. Thespian answers as soon as the child's
            # constructor has returned.
            me.send(reply, Thespian_StatusReq())

    def _publish_child_as_ready(self, status: Any) -> None:
        """Publishes the child actor as a ready worker, given Thespian's status report on the child."""
        try:
            self._claim.serve(_format_actor_address(status.actorAddress))
        except ShoalError:
            # Stop the child actor, because the claim has ended in the meantime.
            cast("Any", self).send(status.actorAddress, ActorExitRequest())

    def _reason_actor_cannot_run_here(self, requirements: Mapping[str, Any]) -> str:
        """Returns why the user's actor class cannot be loaded or refuses this actor system, or "" if it can run."""
        try:
            actor_class = pkgutil.resolve_name(requirements[_CLASS_REQUIREMENT])
            check = getattr(actor_class, "actorSystemCapabilityCheck", None)
            is_accepted = check is None or bool(check(self._capabilities, requirements))
        except Exception as error:  # noqa: BLE001 - the user's module can raise anything; the caller reports the failure
            return f"loading on the claimed node fails with {error!r}"
        return "" if is_accepted else "the capability check refuses the claimed node"


class _WorkerLauncher(Actor):
    """A short-lived actor that starts a worker in such a way that the worker outlives the program that created it.

    A Thespian actor exits with its parent, which is normally the creating program's actor system. To avoid that, this
    launcher runs on the worker's node, and creates the worker's top actor with a global name. Thespian then makes that
    node's actor system the parent.
    """

    @staticmethod
    def actorSystemCapabilityCheck(capabilities: Mapping[str, Any], requirements: Mapping[str, Any]) -> bool:  # noqa: N802
        return capabilities.get(_SYSTEM_CAPABILITY) == requirements[_SYSTEM_CAPABILITY]

    def receiveMessage(self, message: Any, sender: Any) -> None:  # noqa: N802 # pyright: ignore[reportIncompatibleMethodOverride]
        """Creates the actor that will hold the worker's claim, and forwards the request and its sender to it."""
        me: Any = self
        if not isinstance(message, ActorSystemMessage):
            claim, requirements = message
            holder = me.createActor(_ClaimHolder, requirements, globalName=f"shoal-claim-{claim.claim.fence}")
            me.send(holder, (claim, requirements, sender))


def join(system: Any, socket_path: str | None = None) -> None:
    """Publishes a Thespian `ActorSystem` of this machine in shoal, until the system is shut down.

    `create_actor` can then place actors in this system. `socket_path` is the agent's socket.
    """
    with Client(socket_path) as shoal:
        name = f"{shoal.hello()['node_id']}-{system.capabilities.get('Admin Port', 'main')}"
    system.updateCapability(_SYSTEM_CAPABILITY, name)
    _create_helper_actor_and_get_reply(
        system, _SystemPublisher, {_SYSTEM_CAPABILITY: name}, (shoal.socket_path, name), global_name=f"shoal-{name}"
    )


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
    """Reserves resources on a node, creates a Thespian actor of class `cls` there, and returns its address.

    The actor sees only the claimed GPUs, and the claim is released when the actor exits. `requirements` are passed to
    the actor's capability check. The remaining keywords, such as `gpus`, are those of `Client.reserve`.

    With `publish`, the actor is published as a worker of that name with the given `labels`, and outlives the caller's
    actor system. The worker is ready when its constructor has returned, and `address_of(worker.handle)` is its address.
    Publishing needs `multiprocTCPBase`.

    Raises:
        NotReserved: no node with a published actor system has the requested resources free.
    """
    name = cls if isinstance(cls, str) else f"{cls.__module__}.{cls.__name__}"
    if publish is not None and (problem := _explain_why_actors_are_not_directly_reachable(system.capabilities)):
        raise BadArgument(f"an actor of this system cannot be published: {problem}", path="publish")
    with reserved(shoal, "thespian", None, wanted, publish, labels=labels) as (claim, handle):
        # Pin the actor to the actor system on the claimed node.
        all_requirements = {**(requirements or {}), _SYSTEM_CAPABILITY: handle, _CLASS_REQUIREMENT: name}
        if publish is None:
            return _create_helper_actor_and_get_reply(system, _ClaimHolder, all_requirements, (claim, all_requirements))
        # A published actor must outlive this program, so have a launcher on the claimed node create it.
        actor = _create_helper_actor_and_get_reply(system, _WorkerLauncher, all_requirements, (claim, all_requirements))
        claim.wait_until_worker_is_ready(shoal)
        return actor


def address_of(handle: str) -> Any:
    """Converts a worker's handle to the Thespian address of its actor, for use with `ask` and `tell`.

    Raises:
        BadArgument: the handle is not HOST:PORT. A worker that is still starting has no handle yet.
    """
    host, _, port = handle.rpartition(":")
    if not host or not port.isdecimal():
        hint = "a worker that is starting has no handle yet"
        raise BadArgument(f"argument handle: expected HOST:PORT, got {handle!r}", hint=hint, path="handle")
    return ActorAddress(TCPv4ActorAddress(host, int(port)))


def worker_of(actor: Any, *, shoal: Client | None = None) -> Worker:
    """Returns shoal's entry for an actor that was created with `publish`, including its `node` and `claim_id`.

    Raises:
        NoMatch: the actor has stopped, or was created without `publish`.
    """
    return find_worker(shoal, lambda worker: worker.handle == _format_actor_address(actor))


def _format_actor_address(address: Any) -> str:
    """Formats an actor's Thespian address as HOST:PORT, for publishing by gossip.

    Thespian itself serializes addresses only as pickles, which are unsafe to load from gossip.
    """
    host, port = address.addressDetails.sockname
    return f"{host}:{port}"


def _explain_why_actors_are_not_directly_reachable(capabilities: Mapping[str, Any]) -> str:
    """Returns why this system's actors cannot be reached directly at HOST:PORT, or "" if they can."""
    if capabilities.get("Thespian ActorSystem Name", "multiprocTCPBase") != "multiprocTCPBase":
        return "its base is not multiprocTCPBase"
    if capabilities.get("Admin Routing") or capabilities.get("Outbound Only"):
        return "it routes messages through its admin"
    return ""


def _create_actor_with_retries(system: Any, *arguments: object) -> Any:
    """Calls `system.createActor`, and retries for a few seconds while Thespian knows no compatible actor system."""
    deadline = time.monotonic() + _SYSTEM_DISCOVERY_SECONDS
    while time.monotonic() < deadline:
        with contextlib.suppress(NoCompatibleSystemForActor):
            return system.createActor(*arguments)
        time.sleep(0.1)
    return system.createActor(*arguments)


def _create_helper_actor_and_get_reply(
    system: Any, cls: type, requirements: Mapping[str, Any], message: object, global_name: str | None = None
) -> Any:
    """Creates one of shoal's own Thespian actors, sends it `message`, and returns the reply.

    If the actor reports a failure or does not reply, stops the actor and raises an error.
    """
    # Talk to the actor through a private Thespian endpoint. The shared endpoint could receive replies that are meant
    # for the user's code, and cannot be used from several threads at once.
    private_context = system.private()
    endpoint = private_context.__enter__()
    with contextlib.ExitStack() as stack:
        # Thespian leaves the endpoint open if its context exits with an exception, so never pass it one.
        stack.callback(private_context.__exit__, None, None, None)
        actor = _create_actor_with_retries(endpoint, cls, requirements, global_name)
        with contextlib.ExitStack() as stop_actor:
            stop_actor.callback(endpoint.tell, actor, ActorExitRequest())
            reply = endpoint.ask(actor, message, _START_TIMEOUT_SECONDS)
            _raise_if_actor_failed_to_start(reply, cls, requirements)
            # The actor has started, so cancel the callback that would stop it. A `_WorkerLauncher` is stopped anyway,
            # because its only job was to create another actor.
            if cls is not _WorkerLauncher:
                stop_actor.pop_all()
    return reply


def _raise_if_actor_failed_to_start(reply: Any, cls: type, requirements: Mapping[str, Any]) -> None:
    """Raises an error if the first reply from a new actor of class `cls` reports a failure, or is None (a timeout)."""
    if reply is None:
        raise DeadlinePassed(f"the actor did not start within {_START_TIMEOUT_SECONDS:.0f} s")
    if isinstance(reply, PoisonMessage):
        raise ShoalError(f"the actor failed to start: {reply.details}")  # pyright: ignore[reportUnknownMemberType]
    # A helper actor that should create the user's actor replies with a string if it cannot, for example because the
    # class fails to load. That string is the error message.
    if cls is not _SystemPublisher and isinstance(reply, str):
        raise NoCompatibleSystemForActor(requirements[_CLASS_REQUIREMENT], reply)
    if isinstance(reply, ShoalError):
        raise reply

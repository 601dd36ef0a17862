"""Streams that hold something for their caller, and end when the caller is gone: a claim, or a published runtime.

A connection can outlive its caller, because a child process may have inherited the socket. So these streams also watch
the caller's process with a pidfd. Other calls open none, because that would double the descriptors in use. If the
caller's pid is reused before the pidfd is opened, the stream misses the exit and lasts until the connection closes.

The registry loads these calls through `table`. `embedding` uses the same functions for a host program.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

import trio

from ....placement.nodes.runtimes import Runtime
from ... import forks
from ...cluster.subscriptions import NodeEvent
from ...errors import Cancelled, ShoalError, TryAgain
from ...node.claims.ledger import HOLD_SECONDS
from ...node.runtimes import FIELDS
from ..agent_handle import AgentHandle
from ..arguments import Argument
from ..caller import Caller, Level
from ..registry import Answer, Api, Command, Request, Send, stream
from .claims import TTL, claim, release, renew

# Limit in seconds between two renewals of a held claim. Only a renewal reveals that an administrator has released the
# claim, so without this limit the holder of a long lease would notice late.
_RENEW_SECONDS = 20.0
# Limit in seconds to release a claim when its caller is gone. If the node does not answer, the claim expires.
_RELEASE_SECONDS = 3.0
_ENDED = "the process that opened this connection has ended"


@stream(*claim.arguments, level=Level.WRITE)
async def claim_held(request: Request, send: Send) -> None:
    """Makes a claim that lasts while the caller is connected. The agent renews it, and releases it at the end.

    The first answer is that of `claim`. The claim can be lost, for example when its node dies. A second and last answer
    then gives the reason in `lost`, up to 3 s after watchers get the event `claim-lost`.
    """
    sent = trio.current_time()
    granted = await claim.run(request)
    if granted.get("granted") is not True:
        await send(granted)
        return
    about = {"node": granted["node_id"], "claim_id": request.arguments["claim_id"]}

    async def run(step: Command) -> Answer:
        return await step.run(request.api.request(step, about, request.caller))

    try:
        await send(granted)
        lost = _ENDED
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_cancel_with_process, request, nursery.cancel_scope)
            lost = await renew_until_lost(request.agent, request.arguments, sent, granted, lambda: run(renew))
            nursery.cancel_scope.cancel()
    finally:
        with trio.move_on_after(_RELEASE_SECONDS, shield=True), contextlib.suppress(ShoalError):
            await run(release)
    # Sent after the release, because `send` waits for flow-control credit, which a dead client never gives.
    await send({"lost": lost, "claim_id": about["claim_id"]})


@stream(
    Argument("runtime", FIELDS["name"]),
    Argument("instance", FIELDS["instance"]),
    Argument("handle", FIELDS["handle"]),
    Argument("roles", FIELDS["roles"], default=()),
    Argument("actors", FIELDS["actors"], default=()),
    Argument("labels", FIELDS["labels"], default={}),
    Argument("slots", FIELDS["slots"], default=None),
    level=Level.WRITE,
)
async def publish_runtime(request: Request, send: Send) -> None:
    """Tells the cluster that an actor runtime, such as Ray or Dask, runs on this node.

    The agent answers once. It withdraws the runtime when the caller cancels, disconnects or exits. Other programs find
    the node with the requirement `runtime(name, actor=..., role=...)`. The nodes that they get include the `handle`,
    which says how to reach the runtime.
    """
    agent, caller = request.agent, request.caller
    uid = None if caller.level is Level.ADMIN else caller.uid
    with agent.runtimes.published(_runtime_of(request.arguments), uid):
        await send(published_answer(agent))
        await process_ended(request)
    raise Cancelled(_ENDED)


def publish_here(api: Api, given: Mapping[str, Any], caller: Caller) -> contextlib.ExitStack:
    """Publishes a runtime of the program that embeds the agent. Closing the result withdraws the runtime."""
    with api.audit.around(publish_runtime, given, caller):
        return api.agent.runtimes.published(_runtime_of(api.request(publish_runtime, given, caller).arguments))


def published_answer(agent: AgentHandle) -> Answer:
    return {"published": True, "node_id": agent.node_id, "generation": agent.generation}


def _runtime_of(given: Mapping[str, Any]) -> Runtime:
    """Returns the runtime for checked arguments."""
    return Runtime(name=given["runtime"], **{name: given[name] for name in FIELDS if name != "name"})


@trio.lowlevel.enable_ki_protection
async def _cancel_with_process(request: Request, scope: trio.CancelScope) -> None:
    await process_ended(request)
    scope.cancel()


async def process_ended(request: Request) -> None:
    """Returns when the process that connected has ended. Waits forever if that process cannot be watched."""
    pidfd_open, watched = getattr(os, "pidfd_open", None), request.api.pidfds
    if pidfd_open is not None and len(watched) < request.api.max_pidfds:
        # `pidfd_open` fails on Linux before 5.3, in some sandboxes, and for a client in another pid namespace (pid 0).
        with contextlib.suppress(OSError):
            with contextlib.suppress(ProcessLookupError):
                await _wait_and_close(pidfd_open(request.caller.pid), watched)
            return
    await trio.sleep_forever()


async def _wait_and_close(pidfd: int, watched: set[int]) -> None:
    watched.add(pidfd)
    try:
        with forks.guarded(pidfd):
            await trio.lowlevel.wait_readable(pidfd)
    finally:
        watched.remove(pidfd)
        trio.lowlevel.notify_closing(pidfd)
        os.close(pidfd)


async def renew_until_lost(
    agent: AgentHandle,
    asked: Mapping[str, Any],
    sent: float,
    granted: Answer,
    renew_once: Callable[[], Awaitable[Answer]],
) -> str:
    """Renews a claim until that fails or its lease ends. Then tells the watchers of this agent, and returns the reason.

    `asked`: the arguments of the `claim` call. `sent`: trio's time just before that call. `granted`: its answer.
    """
    ttl, node = float(asked.get("ttl_s", TTL.default)), granted["node_id"]
    ends = _lease_end(sent, min(HOLD_SECONDS, ttl) if asked.get("hold") else ttl, granted)
    reason = await _renew_repeatedly(ends, ttl, renew_once)
    if node == agent.node_id:
        agent.claims.report_lost(asked["claim_id"], granted["fence"])
    else:
        at, record = agent.unix() + agent.wall_step, agent.view.get(node)
        event = NodeEvent(kind="claim-lost", node_id=node, record=record, at=at, detail=asked["claim_id"])
        agent.subscriptions.publish(event)
    return reason


def _lease_end(sent: float, ttl: float, answer: Answer) -> float:
    """Returns trio's time at which a lease ends: `ttl` after the request was `sent`, because answers can be slow.

    The answer's `expires_s` shortens the lease if an earlier call had already made the claim.
    """
    return min(sent + ttl, trio.current_time() + answer["expires_s"])


async def _renew_repeatedly(ends: float, ttl: float, renew_once: Callable[[], Awaitable[Answer]]) -> str:
    """Renews a claim until it is lost, and returns the reason. Retries after TryAgain while the lease has time left."""
    with trio.move_on_at(ends) as lease:
        while True:
            await trio.sleep(min(max(0.0, lease.deadline - trio.current_time()) / 3, _RENEW_SECONDS))
            sent = trio.current_time()
            try:
                lease.deadline = _lease_end(sent, ttl, await renew_once())
            except ShoalError as error:
                if not isinstance(error, TryAgain) or trio.current_time() + _RELEASE_SECONDS >= lease.deadline:
                    return error.message
    return "the lease ended before a renewal was answered"

"""The call by which an actor runtime publishes itself, while its connection is open."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack
from typing import Any

from ....placement.nodes.runtimes import Runtime
from ...errors import Cancelled
from ...node.runtimes import FIELDS
from ..agent_handle import AgentHandle
from ..arguments import Argument
from ..caller import Caller, Level
from ..registry import Answer, Api, Call, Request, Stream, StreamSender
from .held import ENDED, process_ended


async def publish_runtime(request: Request, sender: StreamSender) -> None:
    """Tells the cluster that an actor runtime, such as Ray or Dask, runs on this node.

    The agent answers once. It withdraws the runtime when the caller cancels, disconnects or exits. Other programs find
    the node with the requirement `runtime(name, actor=..., role=...)`. Their answers contain the `handle`, which says
    how to reach the runtime.
    """
    agent, caller = request.agent, request.caller
    uid = None if caller.level is Level.ADMIN else caller.uid
    with agent.runtimes.published(runtime_of(request.arguments), uid):
        await sender.send(published_answer(agent))
        await process_ended(request)
    raise Cancelled(ENDED)


def publish_here(api: Api, given: Mapping[str, Any], caller: Caller) -> ExitStack:
    """Publishes a runtime of the program that embeds the agent. Closing the result withdraws the runtime."""
    call = api.call("publish_runtime")
    assert isinstance(call, Stream)  # noqa: S101 - the call is declared as a stream
    with api.audit.around(call, given, caller):
        return api.agent.runtimes.published(runtime_of(api.request(call, given, caller).arguments))


def published_answer(agent: AgentHandle) -> Answer:
    return {"published": True, "node_id": agent.node_id, "generation": agent.generation}


def runtime_of(given: Mapping[str, Any]) -> Runtime:
    """Returns the runtime for checked arguments."""
    return Runtime(name=given["runtime"], **{name: given[name] for name in FIELDS if name != "name"})


CALLS: tuple[Call, ...] = (
    Stream(
        name="publish_runtime",
        run=publish_runtime,
        level=Level.WRITE,
        writes=True,
        arguments=(
            Argument("runtime", FIELDS["name"]),
            Argument("instance", FIELDS["instance"]),
            Argument("handle", FIELDS["handle"]),
            Argument("roles", FIELDS["roles"], default=()),
            Argument("actors", FIELDS["actors"], default=()),
            Argument("labels", FIELDS["labels"], default={}),
            Argument("slots", FIELDS["slots"], default=None),
        ),
    ),
)

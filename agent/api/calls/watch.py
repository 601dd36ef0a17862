"""The watch stream: a snapshot, then every change. A reader that is too slow gets a new snapshot instead.

The registry loads this call through `table`. `replicate` and the watches of `embedding` reuse parts of this module.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import attrs
import trio

from ....capabilities.values.checks import flag, text
from ...cluster.subscriptions import VITALS, EventsLost, NodeEvent, Subscription
from ..agent_handle import AgentHandle
from ..answer_forms import in_pages
from ..arguments import Argument
from ..mistakes import review_labels
from ..node_maps import LABELS, WORKER_NAME, NodeMaps, by_name, node_to_map
from ..registry import Answer, Pages, Request, Send, stream

# Limit in bytes of a resume token. Valid tokens have about 30 bytes, so longer input is refused before it is parsed.
_TOKEN_BYTES = 64
# Seconds without a change after which a bookmark is sent. As in Kubernetes, it shows that the reader is up to date.
BOOKMARK_SECONDS = 5.0
RESUME = Argument("resume", text(_TOKEN_BYTES, empty=True), default="")
_SERVICE = attrs.evolve(WORKER_NAME, name="service")


@stream(LABELS, Argument("vitals", flag, default=False), Argument("bookmarks", flag, default=False), RESUME, _SERVICE)
async def watch(request: Request, send: Send) -> None:
    """Sends a snapshot of all nodes, then one event for each change, until the client cancels.

    A large snapshot comes in parts; all but the last have `partial`. Each complete answer has a `token`. To continue
    after a lost connection, pass the last token as `resume`. The stream then begins with `resumed` and the missed
    changes. If the agent no longer has them, it sends a new snapshot, named `resync`. With `bookmarks`, the agent sends
    a `bookmark` with the token after each 5 s without a change.

    With the name of a `service`, the events `claims`, `runtimes`, `load`, `history` and `engines` are left out, unless
    they bring a change of that name's workers or supervisors.
    """
    agent, token, service = request.agent, request.arguments["resume"], request.arguments["service"]
    # The events of a watch cannot carry warnings, so a mistake in the argument `labels` is only logged.
    review_labels(request.arguments["labels"])
    with agent.subscriptions.subscribe(vitals=request.arguments["vitals"], service=service) as subscription:
        first = subscription.begin_watch(token, all_vitals(agent))
        if first == "resumed":
            await send({"event": first, "isolated": agent.view.isolated, "token": token})
        else:
            await _send_snapshot(first, request, send)
        await _send_changes(subscription, request, send)


def all_vitals(agent: AgentHandle) -> Iterator[NodeEvent]:
    """Returns the vitals of all nodes as changes, for a resumed watch. EventsLost vitals are not tracked."""
    at = agent.unix_time() + agent.wall_clock_offset
    return (NodeEvent(kind=VITALS, node_id=record.node_id, record=record, at=at) for record in agent.view)


async def _send_changes(subscription: Subscription, request: Request, send: Send) -> None:
    while True:
        change = None
        with trio.move_on_after(BOOKMARK_SECONDS if request.arguments["bookmarks"] else math.inf):
            change = await subscription.next_change()
        # A change may have come together with the timeout. The token of a bookmark must not skip it.
        change = change or subscription.pop_event()
        if change is None:
            agent = request.agent
            await send(
                {"event": "bookmark", "isolated": agent.view.isolated, "token": agent.subscriptions.resume_token}
            )
        elif isinstance(change, EventsLost):
            request.api.count("resync")
            await _send_snapshot("resync", request, send)
        else:
            await send(_event_map(change, request))


async def _send_snapshot(event: str, request: Request, send: Send) -> None:
    # All parts are from one view. Changes that happen meanwhile wait in the subscription's queue.
    view, token = request.agent.view, request.agent.subscriptions.resume_token
    rows = NodeMaps(labels=request.arguments["labels"], now=request.agent.now(), here=view.here)
    about = {"isolated": view.isolated, "token": token}
    await send_parts(event, in_pages(by_name(view), {}, rows), send, about)


async def send_parts(event: str, pages: Pages, send: Send, about: Answer) -> None:
    """Sends an event, in parts if it has many nodes. The fields in `about` are sent only with the last part."""
    for part in pages.parts:
        if part.more:
            await send({"event": event, "partial": True, **part.as_map()})
        else:
            await send({"event": event, **part.as_map(), **about})


def _event_map(change: NodeEvent, request: Request) -> dict[str, Any]:
    labels, now, here = request.arguments["labels"], request.agent.now(), request.agent.view.here
    node, other = (
        None if record is None else node_to_map(record, labels=labels, now=now, here=here)
        for record in (change.record, change.other)
    )
    return {
        "event": change.kind,
        "node_id": change.node_id,
        "at": change.at,
        "node": node,
        "other": other,
        "keys": list(change.keys),
        "detail": change.detail or None,
        "token": request.agent.subscriptions.resume_token_for(change.revision),
    }

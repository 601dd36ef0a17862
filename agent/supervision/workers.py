"""The calls about workers that a supervisor makes, and the end of all workers of a name."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any

from ...capabilities.values.errors import nearest
from ..client.claim import new_id
from ..client.client import Client
from ..client.values import Worker
from ..errors import NoMatch, Partial, Refused, ShoalError, TryAgain
from .decisions import LISTEN_SECONDS, STEADY_SECONDS, Announce, named

ISOLATED = "this node hears no other node"
# Seconds for which an agent that has just started may still be looking for the other nodes, and so for their workers.
_JOIN_SECONDS = 10.0
_POLL_SECONDS = 0.05


def end_workers(shoal: Client, name: str, report: Callable[[Announce], object]) -> None:
    """Ends this user's workers of a name.

    Raises:
        Refused: a supervisor would start them again.
        TryAgain: this node does not know the cluster now.
        Partial: the node of a worker does not answer.
    """
    while is_joining(shoal.status()):
        time.sleep(_POLL_SECONDS)
    instance = new_id()
    with supervising(shoal, name, instance, 0) as user:  # only its agent knows what a user is called
        pass
    time.sleep(LISTEN_SECONDS)
    until = time.monotonic() + STEADY_SECONDS  # for the news of a supervisor that has just ended
    while True:
        found = shoal.workers(name)
        others = [each.node for each in found.supervisors if each.user == user and each.instance != instance]
        if not others:
            break
        if time.monotonic() > until:
            text = f"a supervisor of {name} runs on {' and '.join(others)}, and would start the workers again"
            raise Refused(text, hint="end it first, with Ctrl-C or kill")
        time.sleep(_POLL_SECONDS)
    if found.picture.isolated:
        raise TryAgain(f"{ISOLATED}, so it cannot know the workers of {name}", hint="run this on another node")
    workers, problems = own_workers(found, user), list[str]()
    if not workers:
        close = nearest(name, sorted({each.name for each in own_workers(shoal.workers(), user)}))
        report(Announce("has no worker of yours to end" + (f"; did you mean {close}?" if close else "")))
    for worker in workers:
        report(Announce(f"ends {named(worker)}: the count is 0"))
        if problem := end_worker(shoal, worker):
            problems.append(problem)
    if problems:
        raise Partial("\n".join(problems), hint="repeat this when the node is back")
    until = time.monotonic() + STEADY_SECONDS
    while own_workers(shoal.workers(name), user) and time.monotonic() < until:
        time.sleep(_POLL_SECONDS)


@contextlib.contextmanager
def supervising(shoal: Client, name: str, instance: str, count: int) -> Generator[str]:
    """Shows this supervisor to the others during the block. Yields the name of its user."""
    if "workers" not in shoal.hello()["calls"]:
        raise Refused(f"the agent has release {shoal.version()}, which knows no workers", hint="upgrade and restart it")
    with shoal.published(name, instance, "-", state="supervising", labels={"count": count}) as me:
        yield me["user"]


def own_workers(workers: Sequence[Worker], user: str) -> list[Worker]:
    return [worker for worker in workers if worker.user == user and worker.claim_id]


def is_joining(status: Mapping[str, Any]) -> bool:
    lacks_nodes = status.get("missed") or (status.get("seeds") and not status.get("joined"))
    return bool(lacks_nodes) and status["uptime_s"] < _JOIN_SECONDS


def end_worker(shoal: Client, worker: Worker) -> str:
    """Ends a worker in order. Returns why that failed, or ""."""
    try:
        with contextlib.suppress(NoMatch):
            shoal.call("cancel", {"claim_id": worker.claim_id, "node": worker.node_id})
    except ShoalError as error:
        return f"cannot end {named(worker)}: {error.message}"
    return ""

"""The line that a user reads for each event of a supervisor. No decision may depend on it."""

from __future__ import annotations

from ..client.values import Worker
from . import events
from .events import Cause, SupervisorEvent
from .values import STANDBY_SECONDS, NodeClosure, StartFailure

_CLOSURES = {
    NodeClosure.DEAD: "is dead",
    NodeClosure.LEFT: "has left",
    NodeClosure.DRAINING: "drains",
    NodeClosure.FORGOTTEN: "is forgotten",
    NodeClosure.OUT_OF_REACH: "is out of reach",
}
_CAUSES = {
    Cause.DRAIN: "its node drains",
    Cause.FAULTY_GPU: "its GPU is faulty",
    Cause.TIME_LIMIT: "its time limit is near",
    Cause.UNHEALTHY: "it fails its health check",
    Cause.OVERDUE: "it has failed its health check for too long",
    Cause.LATE: "it is not ready within the start time",
    Cause.SURPLUS: "more are placed than the count",
    Cause.OUTDATED: "it is outdated, and enough others serve",
    Cause.MAKES_ROOM: "it is outdated, and its replacement needs the room",
    Cause.GIVEN_UP: "its update is given up",
    Cause.COUNT_ZERO: "the count is 0",
    Cause.STILL_THERE: "it is still there",
}


def named(worker: Worker) -> str:
    return f"{worker.instance} on {worker.node}"


def text_of(event: SupervisorEvent) -> str:
    """Returns the line, which follows the name of the workers."""
    match event:
        case events.PassedOn(text):
            return text
        case events.Blind(reason):
            return f"starts and ends nothing for now: {reason}"
        case events.CutOff(acts=False):
            return "starts and ends nothing for now: this node hears no other node"
        case events.CutOff():
            return "counts and starts workers only on this node, until it hears another node again"
        case events.Sighted(is_again):
            return "sees the cluster again" if is_again else "sees the cluster now"
        case events.Acts(count):
            return f"keeps {count} placed"
        case events.TakesOver(count):
            return f"keeps {count} placed: the acting supervisor is gone"
        case events.StandsBy(node):
            return f"stands by: the supervisor on {node} acts"
        case events.CountDiffers(node, count, own):
            stands_by = text_of(events.StandsBy(node))
            return f"{stands_by}, and its count of {count} holds, not {own}; add --update to change the count"
        case events.Outranked(revision, node):
            role = "it only fills a shortfall" if node is None else f"it {text_of(events.StandsBy(node))}"
            return f"this line is outdated by revision {revision}, so {role}; add --update to make it the current one"
        case events.StepsIn(is_short):
            return f"acts too: {'a shortfall' if is_short else 'a surplus'} has lasted {STANDBY_SECONDS:.0f} s"
        case events.OtherDigest():
            return "runs already with another command or other options, which stay; add --update to replace the workers"
        case events.SharedName(users):
            return f"this name is also used by {' and '.join(users)}; those workers do not count, but callers see them"
        case events.StartBegun(node, placed, count):
            does = "waits in line for a node" if node is None else f"starts a worker on {node}"
            return f"{does}: {placed} of {count} are placed" if placed < count else f"{does}, for the update"
        case events.StartFailed(node, failure):
            return f"{_start(node)} has failed: {_whole(failure)}"
        case events.StartWithdrawn(node, is_late=True):
            return f"withdraws {_start(node)}: it has no worker within the start time"
        case events.StartWithdrawn(node, closure):
            why = "it is no longer needed" if closure is None else f"that node {_CLOSURES[closure]}"
            return f"withdraws {_start(node)}: {why}"
        case events.EndExplained(failure):
            return _whole(failure)
        case events.LacksRoom(placed, count, why, running_on):
            text = f"has room for only {placed} of {count}: {why}"
            return f"{text}; so {' and '.join(map(named, running_on))} must run on" if running_on else text
        case events.WorkerReady(worker):
            return f"{named(worker)} is ready"
        case events.WorkerUnready(worker):
            return f"{named(worker)} is no longer ready"
        case events.WorkerSuspect(worker):
            return f"{named(worker)} is suspect, and counts until its node is dead"
        case events.WorkerBack(worker):
            return f"{named(worker)} is back"
        case events.WorkerAdvised(worker, advice):
            return f"{named(worker)} {advice}"
        case events.WorkerRetires(worker, cause):
            return f"{named(worker)} counts no more: {_CAUSES[cause]}"
        case events.WorkerLost(worker, closure):
            return f"{named(worker)} is gone: its node {_CLOSURES[closure]}"
        case events.WorkerEnded(worker, is_proven=True):
            return f"{named(worker)} has ended"
        case events.WorkerEnded(worker, has_served):
            return f"{named(worker)} has ended {'soon after' if has_served else 'before'} it was ready"
        case events.EndsWorker(worker, Cause.OUTDATED) if worker.state == "starting":
            return f"ends {named(worker)}: it is outdated, and does not serve"
        case events.EndsWorker(worker, cause):
            return f"ends {named(worker)}: {_CAUSES[cause]}"
        case events.WorkerHidden(instance, node):
            return f"cannot reach {instance} on {node}, which is down or cut off; repeat this when that node is back"
        case events.NothingToEnd(close_name=close):
            return "has no worker of yours to end" + (f"; did you mean {close}?" if close else "")
        case events.UpdateProgress(revision, outdated):
            return f"updates to revision {revision}: {outdated} left to replace"
        case events.UpdateWaits(why):
            return f"the update waits for room: {why}"
        case events.UpdateHeld(nodes):
            advice = "mend that, or leave such a node out with --avoid"
            return f"new workers fail on {' and '.join(nodes)}, so the remaining old ones serve on; {advice}"
        case events.CallersWait():
            return "has no room for a second worker, so callers will wait until the new one is ready"
        case events.RevisionProven(revision):
            return f"revision {revision} serves"
        case events.UpdateDone(revision):
            return f"the update to revision {revision} is done"
        case events.UpdateGivenUp(revision, lacks_room):
            why = "could not be started in the place of an old one" if lacks_room else "has failed twice"
            return f"revision {revision} is given up: its first worker {why}"
        case _:
            raise TypeError(f"{event!r} has no wording")


def failure_of(event: SupervisorEvent, here: str) -> str:
    """Returns what the cluster may see of an event as the name's last failure; "" if the event is no failure.

    `here`: the supervisor's node. On a node with another home, the number of a job alone means another job.
    """
    match event:
        case events.StartFailed(_, failure) | events.EndExplained(failure):
            return f"{failure.reason}; see shoal logs {failure.job}@{here}" if failure.job else failure.reason
        case events.EndsWorker(worker, Cause.LATE | Cause.OVERDUE | Cause.UNHEALTHY | Cause.FAULTY_GPU):
            return f"{named(worker)}: {_CAUSES[event.cause]}"
        case events.LacksRoom() | events.WorkerLost() | events.WorkerAdvised() | events.StartWithdrawn(is_late=True):
            return text_of(event)
        case _:
            return ""


def _start(node: str | None) -> str:
    return "the start in line" if node is None else f"the start on {node}"


def _whole(failure: StartFailure) -> str:
    if failure.job:
        return f"{failure.reason}; see shoal logs {failure.job}"
    return f"{failure.reason}: {failure.detail}" if failure.detail else failure.reason

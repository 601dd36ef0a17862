"""`ServiceStatus`: sums up a service, which is the workers and supervisors of one user and name.

`workers`, `top`, `doctor`, the status page and the metrics all show this value, so they agree.
"""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from ...capabilities.support.phrases import join_truncated, pluralise
from ..client.values import Worker
from .acting import acting_supervisor, given_up_revisions, old_standbys, old_standbys_text
from .on_demand import LOAD_FAILED, PHASE_TEXT, Phase, count_of, demand_state
from .worker_labels import (
    ADVICE,
    AVOIDED_WORKER,
    CROWDED_NODE,
    DIGEST,
    EDITION,
    FAILED_AT,
    FAILURE,
    HEALTH,
    LOST_SPREAD,
    ON_CPU,
    ON_SMALL_GPU,
    OUTDATED,
    PATIENT,
    REVISION,
    SILENT,
    SILENT_WORKER,
    SPARE_NODE,
    SYMPTOM,
    TRIAL,
    WHY,
    WHY_ON_CPU,
    number_label,
    text_label,
)

# The states of a service, worst first.
SERVICE_STATES = "down", "short", "unsupervised", "updating", "starting", "ok", "asleep"


class AvoidedWorker(NamedTuple):
    """A ready worker that comes last for the proxy on the node `proxy`. `why` continues "it ..."."""

    node: str
    handle: str
    proxy: str
    why: str

    def __str__(self) -> str:
        return f"the proxy on {self.proxy} avoids the worker at {self.handle} on {self.node}: it {self.why}"


class ServiceStatus(NamedTuple):
    """One service. `ready`, `draining`, `suspect` and `starting` count its workers; draining ones still serve."""

    name: str
    user: str | None = None
    ready: int = 0
    draining: int = 0
    suspect: int = 0
    starting: int = 0
    wanted: int | None = None
    """The count of the acting supervisor, or else of the one that was lost with its node."""
    supervisor: str | None = None
    """The node of the acting supervisor."""
    is_supervised: bool = False
    """It has a supervisor, or had one. Workers that were only published or submitted need none."""
    lost_on: Sequence[str] = ()
    """The nodes of its supervisors, if all of these are suspect, dead or have left."""
    revision: int = 0
    outdated: int | None = None
    """The workers that an update has yet to replace; None without an update."""
    given_up: int | None = None
    """The revision of the latest update, if that was given up."""
    failure: str | None = None
    failed_at: int | None = None
    """Unix seconds, by the clock of the supervisor."""
    avoided: Sequence[AvoidedWorker] = ()
    old_standbys: Sequence[str] = ()
    """The nodes of the standbys whose command an update has replaced. They do not change the `level`."""
    on_cpu: str | None = None
    """Says where its model runs on the CPU for want of a GPU, and why. That does not change the `level` either."""
    on_one_node: str | None = None
    """Says that too many of its workers share a node or a rack, and how to spread them. Only a remark."""
    phase: str | None = None
    """The `Phase` of an on-demand service that has a supervisor. `phase_text`: what it waits for, or why it stopped."""
    phase_text: str | None = None
    load_fails: bool = False
    """True if it runs on demand, and its last load has failed or the loading worker names a mistake."""
    unhealthy: str | None = None
    """Says which of its actors fail their health check now. That replaces the last failure in texts for people."""
    slow: str | None = None
    """Names the workers that start slowly, could have a faster GPU, or whose clients give up. Only a remark."""

    @property
    def is_resting(self) -> bool:
        """True if it runs on demand, and has no ready worker only because it sleeps or wakes."""
        return self.phase in (Phase.ASLEEP, Phase.WAKING) and not self.ready + self.draining

    @property
    def lacks_supervisor(self) -> bool:
        return self.is_supervised and self.supervisor is None

    @property
    def state(self) -> Literal["down", "short", "unsupervised", "updating", "starting", "ok", "asleep"]:
        if self.is_resting:
            return "asleep" if self.phase == Phase.ASLEEP else "starting"
        if not self.ready + self.draining:
            return "down" if self.is_supervised or self.suspect else "starting"
        if self.ready < (self.wanted or 0):
            return "short"
        if self.lacks_supervisor:
            return "unsupervised"
        return "ok" if self.outdated is None else "updating"

    @property
    def level(self) -> Literal["ok", "warning", "problem"]:
        """The state in the terms of `doctor`."""
        if self.state == "down":
            return "problem" if self.is_supervised else "warning"
        if self.is_resting:
            return "warning" if self.load_fails else "ok"
        if self.state == "starting" and self.failure:
            return "warning"
        return "warning" if self.state in ("short", "unsupervised") or self.avoided else "ok"

    @property
    def text(self) -> str:
        """All but the last failure, in words: `1 of 2 ready, 1 starting; no supervisor`."""
        if self.is_resting:
            counts = ["asleep until its next request" if self.state == "asleep" else "waking"]
        elif self.wanted is None:
            counts = [f"{self.ready} ready"]
        elif self.ready > self.wanted:
            counts = [f"{self.ready} ready ({self.wanted} wanted)"]
        else:
            counts = [f"{self.ready} of {self.wanted} ready"]
        others = {"draining": self.draining, "suspect": self.suspect, "starting": self.starting}
        counts += [f"{count} {state}" for state, count in others.items() if count]
        return "; ".join((", ".join(counts), *self.notes))

    @property
    def notes(self) -> list[str]:
        """What is unusual about its supervisor, its update and its workers."""
        parts = [self.phase_text] if self.phase_text else []
        if self.lost_on:
            parts.append(f"no supervisor (lost with {join_truncated(self.lost_on[:3], len(self.lost_on))})")
        elif self.lacks_supervisor:
            parts.append("no supervisor")
        if self.outdated is not None:
            left = f"{pluralise(self.outdated, 'worker')} to replace" if self.outdated else "on trial"
            parts.append(f"update to revision {self.revision}: {left}")
        if self.given_up is not None:
            parts.append(f"the update to revision {self.given_up} was given up")
        if self.old_standbys:
            parts.append(old_standbys_text(self.old_standbys))
        parts += filter(None, (self.unhealthy, self.slow, self.on_cpu, self.on_one_node))
        parts += map(str, self.avoided)
        return parts

    def to_map(self) -> dict[str, Any]:
        derived = {"state": self.state, "level": self.level, "text": self.text}
        avoided = [each._asdict() for each in self.avoided]
        lists = {"lost_on": list(self.lost_on), "old_standbys": list(self.old_standbys), "avoided": avoided}
        return {**self._asdict(), **lists, **derived}

    @classmethod
    def of(cls, row: Mapping[str, Any]) -> ServiceStatus:
        """Reads one row of the `services` call. An older agent gives fewer fields."""
        avoided = tuple(AvoidedWorker(*map(each.get, AvoidedWorker._fields)) for each in row.get("avoided", ()))
        status = cls(**{name: row[name] for name in cls._fields if name in row})
        return status._replace(lost_on=tuple(status.lost_on), old_standbys=tuple(status.old_standbys), avoided=avoided)


def service_statuses(
    workers: Iterable[Worker], supervisors: Iterable[Worker], proxy_notes: Iterable[Worker] = ()
) -> list[ServiceStatus]:
    """Returns the status of each service, worst first.

    `supervisors` should include those of dead nodes, as suspect. Otherwise a service that ran on one node would vanish
    just when it is down.
    """
    by_service: defaultdict[tuple[str, str | None], tuple[list[Worker], list[Worker]]] = defaultdict(lambda: ([], []))
    for worker in workers:
        by_service[worker.name, worker.user][0].append(worker)
    for supervisor in supervisors:
        if count_of(supervisor) > 0:  # `--count 0` and `--update` publish one with 0 for a moment
            by_service[supervisor.name, supervisor.user][1].append(supervisor)
    notes = list(proxy_notes)
    found = (_status(name, user, *published, notes) for (name, user), published in by_service.items())
    return sorted(found, key=lambda it: (SERVICE_STATES.index(it.state), not it.is_supervised, it.name, it.user or ""))


def _noted(workers: Sequence[Worker], notes: Sequence[Worker], label: str) -> Iterator[tuple[Worker, Worker]]:
    """Yields each ready worker that a proxy's note names in this label, with the note."""
    if not notes:
        return
    ready = {(each.name, f"{each.node_id}/{each.instance}"): each for each in workers if each.state == "ready"}
    for note in notes:
        if worker := ready.get((note.name, text_label(note.labels, label))):
            yield worker, note


def _avoided(workers: Sequence[Worker], notes: Sequence[Worker]) -> tuple[AvoidedWorker, ...]:
    found = {
        AvoidedWorker(worker.node, worker.handle, note.node, text_label(note.labels, WHY))
        for worker, note in _noted(workers, notes, AVOIDED_WORKER)
    }
    return tuple(sorted(found))


def _silent(workers: Sequence[Worker], notes: Sequence[Worker]) -> str | None:
    silent = sorted({f"{worker.handle} on {worker.node}" for worker, _ in _noted(workers, notes, SILENT_WORKER)})
    if not silent:
        return None
    if len(silent) == 1:
        return f"the worker at {silent[0]} hangs or is too slow: clients give up before any output"
    addresses = join_truncated(silent[:3], len(silent))
    return f"the workers at {addresses} hang or are too slow: clients give up before any output"


def _status(
    name: str, user: str | None, workers: Sequence[Worker], supervisors: Sequence[Worker], notes: Sequence[Worker]
) -> ServiceStatus:
    states = Counter(worker.state for worker in workers)
    status = ServiceStatus(name, user, states["ready"], states["draining"], states["suspect"], states["starting"])
    living = [each for each in supervisors if each.state != "suspect"]
    status = status._replace(on_cpu=_on_cpu(workers, living), unhealthy=_unhealthy_actors(workers))
    status = status._replace(avoided=_avoided(workers, notes), slow=_silent(workers, notes))
    if (acting := acting_supervisor(living or supervisors)) is None:
        is_supervised = any(REVISION in worker.labels for worker in workers)
        # Without a supervisor, no start time would ever turn the symptom into a failure.
        return status._replace(is_supervised=is_supervised, failure=advice_of(workers) or symptom_of(workers) or None)

    labels = acting.labels
    on_small_gpu = text_label(labels, ON_SMALL_GPU) if living else ""
    failure, failed_at = last_failure_of(living or supervisors)
    status = status._replace(
        wanted=count_of(acting),
        is_supervised=True,
        revision=number_label(labels, REVISION),
        failure=failure or None,
        failed_at=failed_at or None,
        slow="; ".join(filter(None, (status.slow, symptom_of(workers), on_small_gpu))) or None,
    )
    if not living:
        return status._replace(lost_on=tuple(sorted({each.node for each in supervisors})))
    if (demand := demand_state(living)) is not None:
        status = status._replace(phase=demand.phase.value, phase_text=text_label(labels, PHASE_TEXT) or None)
        status = status._replace(load_fails=LOAD_FAILED in labels or bool(advice_of(workers)))
    given_up = max((number for number, _ in given_up_revisions(living) if number >= status.revision), default=None)
    is_updating = given_up is None and OUTDATED in labels
    outdated = number_label(labels, OUTDATED) if is_updating else None
    if status.revision and TRIAL not in labels:  # during a trial, the earlier command may be the one that stays
        status = status._replace(old_standbys=old_standbys(living, (status.revision, text_label(labels, DIGEST))))
    on_one_node = _uneven_spread(workers, labels)
    return status._replace(supervisor=acting.node, outdated=outdated, given_up=given_up, on_one_node=on_one_node)


def _uneven_spread(workers: Sequence[Worker], labels: Mapping[str, object]) -> str | None:
    """`labels`: those of the acting supervisor. Before release 0.8, it names only the spare node."""
    if lost_spread := text_label(labels, LOST_SPREAD):
        return lost_spread
    spare_node, crowded_id = text_label(labels, SPARE_NODE), text_label(labels, CROWDED_NODE)
    crowded = [each for each in workers if each.node_id == crowded_id] if crowded_id else workers
    claims = [each.claim_id for each in crowded if each.claim_id and each.state == "ready"]
    if not spare_node or len(claims) < 2 or len({each.node_id for each in crowded}) > 1:
        return None
    share = "all" if len(crowded) == len(workers) else f"{len(crowded)} of {len(workers)}"
    remedy = f"`shoal cancel {shlex.quote(claims[-1])}` restarts one on another node"
    return f"{share} workers are on {crowded[0].node}, although {spare_node} could take one; {remedy}"


def _unhealthy_actors(workers: Sequence[Worker]) -> str | None:
    # A server gets `HEALTH` from its keeper, and so with an `EDITION`. Its log says more than this text could.
    actors = [it for it in workers if it.state == "starting" and HEALTH in it.labels and EDITION not in it.labels]
    if not actors:
        return None
    nodes = sorted({each.node for each in actors})
    where = join_truncated(nodes[:3], len(nodes))
    text = f"{len(actors)} actors on {where} fail their health check"
    if len(actors) == 1:
        text = f"the actor {actors[0].instance} on {where} fails its health check"
    if all(each.labels[HEALTH] == SILENT and PATIENT in each.labels for each in actors):
        text += " (no answer yet, but still within health_time)"
    return text


def _on_cpu(workers: Sequence[Worker], supervisors: Sequence[Worker]) -> str | None:
    if not (slow := [each for each in workers if ON_CPU in each.labels]):
        return None
    nodes, acting = sorted({each.node for each in slow}), acting_supervisor(supervisors)
    partly = "partly " if all(each.labels[ON_CPU] == "offload" for each in slow) else ""
    guess = "no GPU had room for it at its start"
    if acting and FAILURE in acting.labels:
        guess += ", or it failed on those that had"
    why = (acting and text_label(acting.labels, WHY_ON_CPU)) or guess
    return f"the model runs {partly}on the CPU of {join_truncated(nodes[:3], len(nodes))}: {why}"


def last_failure_of(supervisors: Sequence[Worker]) -> tuple[str, int]:
    """Returns the text and the time of the latest failure that any of them reports; "" and 0 without one."""
    labels = max((each.labels for each in supervisors), key=lambda each: number_label(each, FAILED_AT))
    return text_label(labels, FAILURE), number_label(labels, FAILED_AT)


def advice_of(workers: Iterable[Worker]) -> str:
    """Returns why one of the workers does not become ready, or "". A supervisor reports that as its last failure."""
    return _first_text(workers, ADVICE)


def symptom_of(workers: Iterable[Worker]) -> str:
    """Returns what the check finds for one of the workers that may still be loading, or ""."""
    return _first_text(workers, SYMPTOM)


def _first_text(workers: Iterable[Worker], label: str) -> str:
    for worker in workers:
        if text := text_label(worker.labels, label):
            return f"{worker.instance} on {worker.node} {text}"
    return ""

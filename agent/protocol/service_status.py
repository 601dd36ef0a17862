"""Summarises the health of a service, which consists of the workers and supervisors with one user and name.

`shoal workers`, `shoal top`, `shoal doctor`, the status page and the metrics all show the same `ServiceStatus`, so they
agree. The status is computed from the labels in `worker_labels`, and from the reports (*notes*) that proxies publish
about workers.
"""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from ...capabilities.support.phrases import join_truncated, pluralise
from ..client.values import Worker
from .acting import (
    choose_active_supervisor,
    find_outdated_standby_nodes,
    find_rolled_back_revisions,
    format_outdated_standby_warning,
)
from .on_demand import LOAD_FAILED, PHASE_TEXT, Phase, desired_worker_count, read_on_demand_state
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
    get_int_label,
    get_text_label,
)

# The states of a service, worst first.
SERVICE_STATES = "down", "short", "unsupervised", "updating", "starting", "ok", "asleep"


class AvoidedWorker(NamedTuple):
    """A worker that is ready, but that the proxy on the node `proxy` uses only as a last resort.

    `why` is the reason, worded as a phrase that follows the word "it".
    """

    node: str
    handle: str
    proxy: str
    why: str

    def __str__(self) -> str:
        return f"the proxy on {self.proxy} avoids the worker at {self.handle} on {self.node}: it {self.why}"


class ServiceStatus(NamedTuple):
    """A summary of the health of one service.

    `ready`, `draining`, `suspect` and `starting` are the numbers of its workers in each state. Draining workers still
    serve requests.
    """

    name: str
    user: str | None = None
    ready: int = 0
    draining: int = 0
    suspect: int = 0
    starting: int = 0
    wanted: int | None = None
    """The desired number of workers. If the service's supervisors were all lost, the number that they last published.
    """
    supervisor: str | None = None
    """The name of the node on which the service's active supervisor runs."""
    is_supervised: bool = False
    """True if a supervisor process restarts the service's workers, or once did. False if they were started otherwise.
    """
    lost_on: Sequence[str] = ()
    """If every node that supervised this service is suspect, dead or has left, the names of those nodes; else empty."""
    revision: int = 0
    outdated: int | None = None
    """The number of workers that a rolling update has yet to replace, or None if no update is in progress."""
    given_up: int | None = None
    """The revision number of the latest rolling update if that update was rolled back; otherwise None."""
    failure: str | None = None
    failed_at: int | None = None
    """The time of the last failure in Unix seconds, by the supervisor's clock."""
    avoided: Sequence[AvoidedWorker] = ()
    old_standbys: Sequence[str] = ()
    """The nodes whose standby supervisor would start an outdated command if it took over. `level` ignores them."""
    on_cpu: str | None = None
    """A message that says on which nodes the model runs on the CPU for lack of a GPU. It does not affect `level`."""
    on_one_node: str | None = None
    """A message that too many workers share a node or a rack, with advice. It does not affect `level`."""
    phase: str | None = None
    """The `Phase` of an on-demand service, such as "asleep". None for other services, or without a supervisor."""
    phase_text: str | None = None
    """A message that says what an on-demand service is waiting for, or why its worker stopped."""
    load_fails: bool = False
    """True if a service that starts on demand failed to load its last worker, or its new worker seems misconfigured."""
    unhealthy: str | None = None
    """A message that names the actors (stateful workers) that fail their health check.

    Users see this message in place of the service's last failure.
    """
    slow: str | None = None
    """A message about workers that start slowly, could have a faster GPU, or make their clients time out.

    It does not affect `level`.
    """

    @property
    def is_asleep_or_waking(self) -> bool:
        """True if this is an on-demand service that has no serving worker only because it is asleep or waking up."""
        return self.phase in (Phase.ASLEEP, Phase.WAKING) and not self.ready + self.draining

    @property
    def lacks_supervisor(self) -> bool:
        return self.is_supervised and self.supervisor is None

    @property
    def state(self) -> Literal["down", "short", "unsupervised", "updating", "starting", "ok", "asleep"]:
        """The service's state in one word. "short" means that fewer workers are ready than desired."""
        if self.is_asleep_or_waking:
            return "asleep" if self.phase == Phase.ASLEEP else "starting"
        serving_count = self.ready + self.draining
        if not serving_count:
            return "down" if self.is_supervised or self.suspect else "starting"
        if self.ready < (self.wanted or 0):
            return "short"
        if self.lacks_supervisor:
            return "unsupervised"
        return "ok" if self.outdated is None else "updating"

    @property
    def level(self) -> Literal["ok", "warning", "problem"]:
        """The severity of the service's state, on the scale that `shoal doctor` uses."""
        if self.state == "down":
            return "problem" if self.is_supervised else "warning"
        if self.is_asleep_or_waking:
            return "warning" if self.load_fails else "ok"
        if self.state == "starting" and self.failure:
            return "warning"
        return "warning" if self.state in ("short", "unsupervised") or self.avoided else "ok"

    @property
    def text(self) -> str:
        """A summary for users, such as `1 of 2 ready, 1 starting; no supervisor`. It omits the last failure."""
        if self.is_asleep_or_waking:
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
        """Messages for users about anything unusual in the service's supervisors, rolling update or workers."""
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
            parts.append(format_outdated_standby_warning(self.old_standbys))
        parts += filter(None, (self.unhealthy, self.slow, self.on_cpu, self.on_one_node))
        parts += map(str, self.avoided)
        return parts

    def to_map(self) -> dict[str, Any]:
        derived = {"state": self.state, "level": self.level, "text": self.text}
        avoided = [worker._asdict() for worker in self.avoided]
        lists = {"lost_on": list(self.lost_on), "old_standbys": list(self.old_standbys), "avoided": avoided}
        return {**self._asdict(), **lists, **derived}

    @classmethod
    def of(cls, row: Mapping[str, Any]) -> ServiceStatus:
        """Builds a status from one item of the `services` response.

        Fields that an older agent omits get their defaults.
        """
        avoided = tuple(AvoidedWorker(*map(worker.get, AvoidedWorker._fields)) for worker in row.get("avoided", ()))
        status = cls(**{name: row[name] for name in cls._fields if name in row})
        return status._replace(lost_on=tuple(status.lost_on), old_standbys=tuple(status.old_standbys), avoided=avoided)


def service_statuses(
    workers: Iterable[Worker], supervisors: Iterable[Worker], proxy_notes: Iterable[Worker] = ()
) -> list[ServiceStatus]:
    """Groups workers and supervisors by service name and user, and returns each service's status, worst first.

    `supervisors` should include the supervisors on dead nodes, marked as suspect. Otherwise a service that ran on a
    single node would vanish from the result just when it is down. `proxy_notes` are the reports that proxies publish
    about workers.
    """
    by_service: defaultdict[tuple[str, str | None], tuple[list[Worker], list[Worker]]] = defaultdict(lambda: ([], []))
    for worker in workers:
        service_workers, _ = by_service[worker.name, worker.user]
        service_workers.append(worker)
    for supervisor in supervisors:
        # Skip a supervisor that wants no workers. Such an entry exists only for a moment, while a user runs
        # `shoal supervise` with `--count 0` or `--update`.
        if desired_worker_count(supervisor) > 0:
            _, service_supervisors = by_service[supervisor.name, supervisor.user]
            service_supervisors.append(supervisor)
    proxy_reports = list(proxy_notes)
    statuses = (
        _build_service_status(name, user, service_workers, service_supervisors, proxy_reports)
        for (name, user), (service_workers, service_supervisors) in by_service.items()
    )
    return sorted(statuses, key=_worst_first_sort_key)


def _worst_first_sort_key(status: ServiceStatus) -> tuple[int, bool, str, str]:
    return SERVICE_STATES.index(status.state), not status.is_supervised, status.name, status.user or ""


def _match_reports_to_ready_workers(
    workers: Sequence[Worker], proxy_reports: Sequence[Worker], label: str
) -> Iterator[tuple[Worker, Worker]]:
    """Yields (worker, report) for each report from a proxy whose label `label` names one of the ready workers."""
    if not proxy_reports:
        return
    ready = {(each.name, f"{each.node_id}/{each.instance}"): each for each in workers if each.state == "ready"}
    for report in proxy_reports:
        if worker := ready.get((report.name, get_text_label(report.labels, label))):
            yield worker, report


def _find_workers_avoided_by_proxies(
    workers: Sequence[Worker], proxy_reports: Sequence[Worker]
) -> tuple[AvoidedWorker, ...]:
    avoided = {
        AvoidedWorker(worker.node, worker.handle, report.node, get_text_label(report.labels, WHY))
        for worker, report in _match_reports_to_ready_workers(workers, proxy_reports, AVOIDED_WORKER)
    }
    return tuple(sorted(avoided))


def _describe_unresponsive_workers(workers: Sequence[Worker], proxy_reports: Sequence[Worker]) -> str | None:
    """Returns a message naming the workers whose clients give up before any output, or None if proxies report none."""
    reported = _match_reports_to_ready_workers(workers, proxy_reports, SILENT_WORKER)
    silent = sorted({f"{worker.handle} on {worker.node}" for worker, _ in reported})
    if not silent:
        return None
    if len(silent) == 1:
        return f"the worker at {silent[0]} hangs or is too slow: clients give up before any output"
    addresses = join_truncated(silent[:3], len(silent))
    return f"the workers at {addresses} hang or are too slow: clients give up before any output"


def _build_service_status(
    name: str,
    user: str | None,
    workers: Sequence[Worker],
    supervisors: Sequence[Worker],
    proxy_reports: Sequence[Worker],
) -> ServiceStatus:
    """Builds the status of one service from its workers, its supervisors and the reports of proxies."""
    counts = Counter(worker.state for worker in workers)
    live_supervisors = [supervisor for supervisor in supervisors if supervisor.state != "suspect"]
    status = ServiceStatus(
        name,
        user,
        ready=counts["ready"],
        draining=counts["draining"],
        suspect=counts["suspect"],
        starting=counts["starting"],
        on_cpu=_describe_cpu_fallback(workers, live_supervisors),
        unhealthy=_describe_unhealthy_actors(workers),
        avoided=_find_workers_avoided_by_proxies(workers, proxy_reports),
        slow=_describe_unresponsive_workers(workers, proxy_reports),
    )

    # If the nodes of all supervisors are suspect or gone, use the labels that those supervisors last published.
    active = choose_active_supervisor(live_supervisors or supervisors)
    if active is None:
        was_supervised = any(REVISION in worker.labels for worker in workers)
        # Normally a supervisor process reports a failure if a worker takes too long to start. This service has no
        # supervisor, so report the slow start itself as the failure.
        return status._replace(
            is_supervised=was_supervised,
            failure=describe_why_not_ready(workers) or describe_slow_start(workers) or None,
        )

    small_gpu_message = get_text_label(active.labels, ON_SMALL_GPU) if live_supervisors else ""
    failure, failed_at = find_latest_failure(live_supervisors or supervisors)
    status = status._replace(
        wanted=desired_worker_count(active),
        is_supervised=True,
        revision=get_int_label(active.labels, REVISION),
        failure=failure or None,
        failed_at=failed_at or None,
        slow="; ".join(filter(None, (status.slow, describe_slow_start(workers), small_gpu_message))) or None,
    )
    if not live_supervisors:
        return status._replace(lost_on=tuple(sorted({supervisor.node for supervisor in supervisors})))
    return _add_rolling_update_and_on_demand_status(status, active, live_supervisors, workers)


def _add_rolling_update_and_on_demand_status(
    status: ServiceStatus, active_supervisor: Worker, live_supervisors: Sequence[Worker], workers: Sequence[Worker]
) -> ServiceStatus:
    """Returns a copy of `status` with the fields that only a running supervisor can provide.

    These are the phase of an on-demand service, the progress of a rolling update, and any warning that the workers are
    spread unevenly over the nodes.
    """
    labels = active_supervisor.labels
    on_demand_state = read_on_demand_state(live_supervisors)
    if on_demand_state is not None:
        status = status._replace(
            phase=on_demand_state.phase.value,
            phase_text=get_text_label(labels, PHASE_TEXT) or None,
            load_fails=LOAD_FAILED in labels or bool(describe_why_not_ready(workers)),
        )

    # Report a rolled-back update only if no later update has superseded it.
    rolled_back = (number for number, _ in find_rolled_back_revisions(live_supervisors) if number >= status.revision)
    rolled_back_revision = max(rolled_back, default=None)
    is_updating = rolled_back_revision is None and OUTDATED in labels

    # After a rolling update, a standby supervisor may still have the old command. Warn about that only once the update
    # has proven stable, because until then the service may be rolled back to the old command.
    if status.revision and TRIAL not in labels:
        active_revision = status.revision, get_text_label(labels, DIGEST)
        status = status._replace(old_standbys=find_outdated_standby_nodes(live_supervisors, active_revision))
    return status._replace(
        supervisor=active_supervisor.node,
        outdated=get_int_label(labels, OUTDATED) if is_updating else None,
        given_up=rolled_back_revision,
        on_one_node=_describe_uneven_spread(workers, labels),
    )


def _describe_uneven_spread(workers: Sequence[Worker], supervisor_labels: Mapping[str, object]) -> str | None:
    """Returns a warning if too many of a service's workers share one node or rack, or else None.

    The service's supervisor process detects the problem, and reports it in `supervisor_labels`. For a rack, it supplies
    the whole message. For a node, it names the overfull node and a node with free capacity.
    """
    if supervisor_message := get_text_label(supervisor_labels, LOST_SPREAD):
        return supervisor_message
    spare_node = get_text_label(supervisor_labels, SPARE_NODE)
    crowded_node_id = get_text_label(supervisor_labels, CROWDED_NODE)
    # A supervisor older than shoal 0.8 does not name the crowded node. In that case, consider all workers.
    crowded_workers = (
        [worker for worker in workers if worker.node_id == crowded_node_id] if crowded_node_id else workers
    )
    claim_ids = [worker.claim_id for worker in crowded_workers if worker.claim_id and worker.state == "ready"]
    spans_several_nodes = len({worker.node_id for worker in crowded_workers}) > 1
    if not spare_node or len(claim_ids) < 2 or spans_several_nodes:
        return None
    how_many = "all" if len(crowded_workers) == len(workers) else f"{len(crowded_workers)} of {len(workers)}"
    remedy = f"`shoal cancel {shlex.quote(claim_ids[-1])}` restarts one on another node"
    return f"{how_many} workers are on {crowded_workers[0].node}, although {spare_node} could take one; {remedy}"


def _describe_unhealthy_actors(workers: Sequence[Worker]) -> str | None:
    """Returns a message that names the actors (stateful workers) that fail their health check, or None if none does."""
    # Select the unhealthy actors. A server that runs as a job can be unhealthy too, but its log says more than this
    # message could. Such a server has the label `EDITION`, so use that label to leave it out.
    actors = [
        worker
        for worker in workers
        if worker.state == "starting" and HEALTH in worker.labels and EDITION not in worker.labels
    ]
    if not actors:
        return None
    nodes = sorted({actor.node for actor in actors})
    where = join_truncated(nodes[:3], len(nodes))
    text = f"{len(actors)} actors on {where} fail their health check"
    if len(actors) == 1:
        text = f"the actor {actors[0].instance} on {where} fails its health check"
    if all(actor.labels[HEALTH] == SILENT and PATIENT in actor.labels for actor in actors):
        text += " (no answer yet, but still within health_time)"
    return text


def _describe_cpu_fallback(workers: Sequence[Worker], supervisors: Sequence[Worker]) -> str | None:
    """Returns a message that says where and why workers run their model on the CPU, or None if no worker does."""
    if not (on_cpu := [worker for worker in workers if ON_CPU in worker.labels]):
        return None
    nodes = sorted({worker.node for worker in on_cpu})
    active = choose_active_supervisor(supervisors)
    partly = "partly " if all(worker.labels[ON_CPU] == "offload" for worker in on_cpu) else ""
    # Prefer the reason that the active supervisor publishes, and otherwise guess.
    guess = "no GPU had room for it at its start"
    if active and FAILURE in active.labels:
        guess += ", or it failed on those that had"
    why = (active and get_text_label(active.labels, WHY_ON_CPU)) or guess
    return f"the model runs {partly}on the CPU of {join_truncated(nodes[:3], len(nodes))}: {why}"


def find_latest_failure(supervisors: Sequence[Worker]) -> tuple[str, int]:
    """Returns the message and Unix time of the latest failure that any of the supervisors reports, or ("", 0)."""
    labels = max((each.labels for each in supervisors), key=lambda each: get_int_label(each, FAILED_AT))
    return get_text_label(labels, FAILURE), get_int_label(labels, FAILED_AT)


def describe_why_not_ready(workers: Iterable[Worker]) -> str:
    """Returns the likely reason why one of the workers does not become ready, or "" if no worker reports a reason.

    Users see this text as the service's last failure.
    """
    return _format_first_worker_message_in_label(workers, ADVICE)


def describe_slow_start(workers: Iterable[Worker]) -> str:
    """Returns a message about the failing health check of a worker that may still be loading, or ""."""
    return _format_first_worker_message_in_label(workers, SYMPTOM)


def _format_first_worker_message_in_label(workers: Iterable[Worker], label: str) -> str:
    """Returns "INSTANCE on NODE TEXT" for the first worker that has a text in the given label, or "" if none has."""
    for worker in workers:
        if text := get_text_label(worker.labels, label):
            return f"{worker.instance} on {worker.node} {text}"
    return ""

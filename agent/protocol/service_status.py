"""Computes `ServiceStatus`, the health summary of a service.

A *service* is the set of workers (replicas) that have the same name and user. Its *supervisors* are the processes that
keep those workers running.

The summary is computed from the gossiped labels of the workers and supervisors, and from proxies' reports of bad
workers. `shoal workers`, `shoal top`, `shoal doctor`, the status page and the metrics all use it, so they agree.
"""

from __future__ import annotations

import shlex
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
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
    """A worker that passes its health check, but that a proxy has ejected and uses only as a last resort.

    `node` and `handle` are the worker's node and address. `proxy` is the name of the proxy's node. `why` is the reason,
    which `__str__` prints after the word "it".
    """

    node: str
    handle: str
    proxy: str
    why: str

    def __str__(self) -> str:
        return f"the proxy on {self.proxy} avoids the worker at {self.handle} on {self.node}: it {self.why}"


class ServiceStatus(NamedTuple):
    """A summary of the health of one service, as `shoal workers` shows it.

    `ready`, `draining`, `suspect` and `starting` count the service's workers by state. A draining worker still serves
    requests. A suspect worker is on a node that does not respond.
    """

    name: str
    user: str | None = None
    ready: int = 0
    draining: int = 0
    suspect: int = 0
    starting: int = 0
    wanted: int | None = None
    """The desired number of workers (the replica count). If all supervisors are unreachable, the last known value."""
    supervisor: str | None = None
    """The name of the node that runs the service's active supervisor, the process that keeps the workers running."""
    is_supervised: bool = False
    """Whether the service has, or once had, a supervisor process that restarts its workers."""
    lost_on: Sequence[str] = ()
    """The names of the unreachable or departed nodes that ran the service's supervisor processes.

    The list is empty while any supervisor is reachable.
    """
    revision: int = 0
    outdated: int | None = None
    """The number of workers that a rolling update has yet to replace, or None if no update is in progress."""
    given_up: int | None = None
    """The revision number of the latest rolling update if that update was rolled back; otherwise None."""
    failure: str | None = None
    failed_at: int | None = None
    """The Unix time of the service's latest worker failure, by the clock of the node that supervises the service."""
    avoided: Sequence[AvoidedWorker] = ()
    old_standbys: Sequence[str] = ()
    """The nodes whose standby supervisor has missed a rolling update, and would start the old command after a failover.

    This field does not raise the service's severity (`level`).
    """
    on_cpu: str | None = None
    """A notice for users that workers fell back to the CPU, such as "the model runs on the CPU of node1: ...".

    The notice does not raise the service's severity (`level`).
    """
    on_one_node: str | None = None
    """A notice for users that too many workers share a node or a rack, such as "all workers are on node1, ...".

    The notice does not raise the service's severity (`level`).
    """
    phase: str | None = None
    """The phase of a scale-to-zero service, such as "asleep". None for other services, or if no supervisor is running.
    """
    phase_text: str | None = None
    """A notice for users that says what a scale-to-zero service is waiting for, or why its worker stopped."""
    load_fails: bool = False
    """Whether a scale-to-zero service's last worker failed to load, or its new worker seems misconfigured."""
    unhealthy: str | None = None
    """A notice for users that names the stateful workers (actors) that fail their health check.

    If this notice is set, it is shown instead of the `failure` field.
    """
    slow: str | None = None
    """A notice for users about slow workers: they start slowly, run on a slow GPU, or make clients time out.

    The notice does not raise the service's severity (`level`).
    """

    @property
    def is_asleep_or_waking(self) -> bool:
        """Whether the service has no serving worker because it is scaled to zero, or is in a cold start.

        Such a service is not down.
        """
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
        """The severity of the service's state: "ok", "warning" or "problem", as in `shoal doctor`."""
        if self.state == "down":
            return "problem" if self.is_supervised else "warning"
        if self.is_asleep_or_waking:
            return "warning" if self.load_fails else "ok"
        if self.state == "starting" and self.failure:
            return "warning"
        return "warning" if self.state in ("short", "unsupervised") or self.avoided else "ok"

    @property
    def text(self) -> str:
        """A one-line summary for users, such as "1 of 2 ready, 1 starting; no supervisor".

        It omits the `failure` field.
        """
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
        """The remarks that follow the worker counts in the service's status line. Usually empty for a healthy service.

        Examples are "no supervisor" and "update to revision 3: 2 workers to replace".
        """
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
        """Builds a `ServiceStatus` from one item in the agent's response to the API call `services`."""
        avoided = tuple(AvoidedWorker(*map(worker.get, AvoidedWorker._fields)) for worker in row.get("avoided", ()))
        status = cls(**{name: row[name] for name in cls._fields if name in row})
        return status._replace(lost_on=tuple(status.lost_on), old_standbys=tuple(status.old_standbys), avoided=avoided)


def service_statuses(
    workers: Iterable[Worker],
    supervisors: Iterable[Worker],
    proxy_notes: Iterable[Worker] = (),
    *,
    once_supervised: Collection[tuple[str, str | None]] = (),
) -> list[ServiceStatus]:
    """Returns the health summary of each service, worst first.

    Workers with the same name and user form a service. `supervisors` are the processes that keep those workers running.
    `proxy_notes` are the reports that proxies publish about bad workers. `once_supervised` has the (name, user) of
    the services that are known to have had a supervisor.

    The caller should include the supervisors on dead nodes, with the state "suspect". Otherwise a single-node service
    would vanish from the result as soon as its node is down.
    """
    by_service: defaultdict[tuple[str, str | None], tuple[list[Worker], list[Worker]]] = defaultdict(lambda: ([], []))
    for worker in workers:
        service_workers, _ = by_service[worker.name, worker.user]
        service_workers.append(worker)
    for supervisor in supervisors:
        # Skip a supervisor process whose desired worker count is 0. It is a short-lived `shoal supervise` command with
        # `--count 0` or `--update`, and does not keep the service running.
        if desired_worker_count(supervisor) > 0:
            _, service_supervisors = by_service[supervisor.name, supervisor.user]
            service_supervisors.append(supervisor)
    proxy_reports = list(proxy_notes)
    statuses = (
        _build_service_status(name, user, service_workers, service_supervisors, proxy_reports)
        for (name, user), (service_workers, service_supervisors) in by_service.items()
    )
    # The labels of a worker do not show that it had a supervisor, if that has a `start` function and no version.
    statuses = (
        status._replace(is_supervised=True) if (status.name, status.user) in once_supervised else status
        for status in statuses
    )
    return sorted(statuses, key=_worst_first_sort_key)


def _worst_first_sort_key(status: ServiceStatus) -> tuple[int, bool, str, str]:
    return SERVICE_STATES.index(status.state), not status.is_supervised, status.name, status.user or ""


def _match_reports_to_ready_workers(
    workers: Sequence[Worker], proxy_reports: Sequence[Worker], worker_id_label_key: str
) -> Iterator[tuple[Worker, Worker]]:
    """Pairs the proxies' reports of bad workers with the workers that they are about, and yields (worker, report).

    A report names its worker as NODE_ID/INSTANCE, under the label key `worker_id_label_key`. Reports about workers that
    are not ready are skipped.
    """
    if not proxy_reports:
        return
    ready = {(each.name, f"{each.node_id}/{each.instance}"): each for each in workers if each.state == "ready"}
    for report in proxy_reports:
        if worker := ready.get((report.name, get_text_label(report.labels, worker_id_label_key))):
            yield worker, report


def _find_workers_avoided_by_proxies(
    workers: Sequence[Worker], proxy_reports: Sequence[Worker]
) -> tuple[AvoidedWorker, ...]:
    avoided = {
        AvoidedWorker(worker.node, worker.handle, report.node, get_text_label(report.labels, WHY))
        for worker, report in _match_reports_to_ready_workers(workers, proxy_reports, AVOIDED_WORKER)
    }
    return tuple(sorted(avoided))


def _describe_hanging_workers(workers: Sequence[Worker], proxy_reports: Sequence[Worker]) -> str | None:
    """Returns a warning that names the workers that seem to hang, or None if there are none.

    A proxy reports a worker as hanging if clients keep timing out before the worker sends any output.
    """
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
    """Builds the health summary of one service, for `shoal workers` and the metrics.

    `supervisors` are the processes that keep the service's workers running. How much the summary says depends on them:

    - Without any supervisor, it describes only the workers.
    - If all supervisors are unreachable, it adds their last known desired count, version and failure.
    - With a reachable supervisor, it also adds the progress of a rolling update and the scale-to-zero phase.
    """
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
        slow=_describe_hanging_workers(workers, proxy_reports),
    )

    # Find the leader among the service's supervisor processes. If all are unreachable, use their last known state.
    active = choose_active_supervisor(live_supervisors or supervisors)
    if active is None:
        # A worker has a version label (`REVISION`) if a supervisor process started it.
        was_supervised = any(REVISION in worker.labels for worker in workers)
        # A worker that is stuck in startup is normally reported as a failure by the service's supervisor process. This
        # service has no supervisor, so use the worker's own diagnosis as the failure message.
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
    """Returns a copy of a service's `status`, with the details that only a running supervisor process can provide.

    The details are:

    - the phase of a scale-to-zero service, such as "asleep";
    - the progress or rollback of a rolling update, and the standby supervisors that missed the update;
    - a warning if the workers are spread unevenly.
    """
    labels = active_supervisor.labels
    on_demand_state = read_on_demand_state(live_supervisors)
    if on_demand_state is not None:
        status = status._replace(
            phase=on_demand_state.phase.value,
            phase_text=get_text_label(labels, PHASE_TEXT) or None,
            load_fails=LOAD_FAILED in labels or bool(describe_why_not_ready(workers)),
        )

    rolled_back_revision = _find_latest_rolled_back_version(live_supervisors, status.revision)
    is_updating = rolled_back_revision is None and OUTDATED in labels

    # Warn about standby supervisors that have missed the latest rolling update. Do not warn during the update's canary
    # phase (`TRIAL`), because the service may still be rolled back to their command.
    if status.revision and TRIAL not in labels:
        status = status._replace(old_standbys=find_outdated_standby_nodes(live_supervisors, labels))
    return status._replace(
        supervisor=active_supervisor.node,
        outdated=get_int_label(labels, OUTDATED) if is_updating else None,
        given_up=rolled_back_revision,
        on_one_node=_describe_uneven_spread(workers, labels),
    )


def _find_latest_rolled_back_version(supervisors: Sequence[Worker], current_version: int) -> int | None:
    """Returns the version number of a service's latest rolled-back update, or None if there is none to report.

    Suppose that the update to version 3 was rolled back, and the service has since been updated to version 4. That
    rollback no longer matters, so versions below `current_version` are ignored.
    """
    rolled_back = (number for number, _ in find_rolled_back_revisions(supervisors) if number >= current_version)
    return max(rolled_back, default=None)


def _describe_uneven_spread(workers: Sequence[Worker], supervisor_labels: Mapping[str, object]) -> str | None:
    """Returns a warning if too many of a service's workers share one node or rack, or else None.

    The service's supervisor process detects the imbalance, and reports it in `supervisor_labels`. For a rack, a label
    holds the finished warning. For a node, the labels name the crowded node and a node with free capacity, and this
    function words the warning.
    """
    if supervisor_message := get_text_label(supervisor_labels, LOST_SPREAD):
        return supervisor_message
    spare_node = get_text_label(supervisor_labels, SPARE_NODE)
    crowded_node_id = get_text_label(supervisor_labels, CROWDED_NODE)
    crowded_workers = [worker for worker in workers if worker.node_id == crowded_node_id]

    # Advise the user to cancel one worker's claim, so that its replacement starts on another node. That helps only if
    # at least two ready workers share the crowded node.
    claim_ids = [worker.claim_id for worker in crowded_workers if worker.claim_id and worker.state == "ready"]
    if not spare_node or len(claim_ids) < 2:
        return None
    how_many = "all" if len(crowded_workers) == len(workers) else f"{len(crowded_workers)} of {len(workers)}"
    remedy = f"`shoal cancel {shlex.quote(claim_ids[-1])}` restarts one on another node"
    return f"{how_many} workers are on {crowded_workers[0].node}, although {spare_node} could take one; {remedy}"


def _describe_unhealthy_actors(workers: Sequence[Worker]) -> str | None:
    """Returns a message that names the actors (stateful workers) that fail their health check, or None if none does."""
    # Workers that are servers can fail their health checks too. Leave them out, because their logs say more than this
    # message could. An unhealthy server can be told from an actor by its label `EDITION`.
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
    """Returns a notice that workers fell back from GPU to CPU, with their nodes and the reason, or else None."""
    if not (on_cpu := [worker for worker in workers if ON_CPU in worker.labels]):
        return None
    nodes = sorted({worker.node for worker in on_cpu})
    active = choose_active_supervisor(supervisors)
    partly = "partly " if all(worker.labels[ON_CPU] == "offload" for worker in on_cpu) else ""
    # Use the reason that the service's supervisor process publishes. If it publishes none, give the likely reason.
    guess = "no GPU had room for it at its start"
    if active and FAILURE in active.labels:
        guess += ", or it failed on those that had"
    why = (active and get_text_label(active.labels, WHY_ON_CPU)) or guess
    return f"the model runs {partly}on the CPU of {join_truncated(nodes[:3], len(nodes))}: {why}"


def find_latest_failure(supervisors: Sequence[Worker]) -> tuple[str, int]:
    """Returns the message and Unix time of a service's latest worker failure, or ("", 0) if there was none.

    Each of the service's supervisor processes publishes the last failure that it saw.
    """
    labels = max((each.labels for each in supervisors), key=lambda each: get_int_label(each, FAILED_AT))
    return get_text_label(labels, FAILURE), get_int_label(labels, FAILED_AT)


def describe_why_not_ready(workers: Iterable[Worker]) -> str:
    """Returns a diagnosis for a worker that is stuck in startup, or "" if no worker has published one.

    An example is "INSTANCE on NODE listens only on loopback ...". Users see the text as the service's last failure.
    """
    return _format_first_worker_diagnosis(workers, ADVICE)


def describe_slow_start(workers: Iterable[Worker]) -> str:
    """Returns a notice such as "INSTANCE on NODE is not ready yet: ERROR" if a worker is slow to start, or else "".

    The worker has not necessarily failed, because it may still be loading a model.
    """
    return _format_first_worker_diagnosis(workers, SYMPTOM)


def _format_first_worker_diagnosis(workers: Iterable[Worker], message_label_key: str) -> str:
    """Returns "INSTANCE on NODE MESSAGE" for the first worker that has published a diagnostic message, or else "".

    The message is read from the worker's label `message_label_key`.
    """
    for worker in workers:
        if text := get_text_label(worker.labels, message_label_key):
            return f"{worker.instance} on {worker.node} {text}"
    return ""

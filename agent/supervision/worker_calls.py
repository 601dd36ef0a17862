"""Calls to the agent about a service's workers that need no running supervisor.

They choose the next revision for a rolling update, stop workers, and poll the claims of stopped workers.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

from ...capabilities.values.errors import closest_match
from ..client.values import Worker
from ..errors import BadArgument, NoMatch, Partial, Refused, ShoalError, TryAgain, Unreachable
from ..protocol.acting import choose_active_supervisor
from ..protocol.on_demand import desired_worker_count, read_on_demand_state
from ..protocol.service_lookup import ALL_USERS
from ..protocol.worker_labels import ROOM
from .core.events import SupervisorEvent, describe_worker, warning_event
from .core.roles import revision_for_update
from .core.values import GOSSIP_SETTLE_SECONDS, PEER_DISCOVERY_SECONDS, Revision, ServiceSpec, ServiceView
from .observer import fetch_user_name, is_joining, raise_if_pool, view_for_user

if TYPE_CHECKING:
    from ..client.methods.any_client import AnyClient

_POLL_SECONDS = 0.05
# Maximum time between two checks of whether a stopping actor still holds its claim.
_STOPPING_POLL_SECONDS = 0.25
# Time between two checks of the claim of a draining worker. Draining its requests can take an hour.
_DRAINING_POLL_SECONDS = 0.5


def next_revision(
    client: AnyClient,
    service: ServiceSpec,
    *,
    restart: bool = False,
    installed: Revision | None = None,
    report_hint: Callable[[str], object] | None = None,
) -> Revision:
    """Returns the revision that a rolling update to this service's command must publish.

    `installed` is the revision that an installed service has stored. `report_hint` is called with advice for the user
    if the update would change neither a worker nor the number of workers.
    """
    if not service.digest:
        raise BadArgument("an update needs a version, to tell the new workers from the old", path="version")
    user = _fetch_user_name_once_joined(client)
    view = view_for_user(client.workers(service.name, user=ALL_USERS), user)
    active = choose_active_supervisor(view.supervisors)
    current_count = len(view.workers) if active is None else desired_worker_count(active)
    if report_hint and service.count == current_count and not restart:
        running_digests = {Revision.from_labels(worker).digest for worker in view.workers}
        if running_digests == {service.digest}:
            advice = "for a new directory, variable or file, use --restart"
            report_hint(f"the command is unchanged, so no worker is replaced; {advice}")
    return revision_for_update(service, view, restart=restart, stored=installed)


def raise_if_name_of_own_pool(client: AnyClient, name: str) -> None:
    """Raises Refused if this user has a pool with this name."""
    members = [member for member in client.workers(name, user=ALL_USERS).supervisors if ROOM in member.labels]
    if members:
        user = fetch_user_name(client)
        raise_if_pool(name, (member for member in members if member.user == user))


def stop_service_workers(
    client: AnyClient,
    name: str,
    report: Callable[[SupervisorEvent], object],
    chosen_nodes: Collection[str] = (),
    avoided_nodes: Collection[str] = (),
) -> None:
    """Stops this user's workers of a service: only on `chosen_nodes` if any are given, and none on `avoided_nodes`.

    Raises:
        Refused: a running supervisor would start the workers again.
        Partial: a worker's node does not answer, or refuses to stop the worker.
    """
    user = _fetch_user_name_once_joined(client)
    chosen_ids = {client.show(node).node_id for node in chosen_nodes}
    avoided_ids = {client.show(node).node_id for node in avoided_nodes}

    def is_selected(node_id: str) -> bool:
        return node_id not in avoided_ids and (not chosen_ids or node_id in chosen_ids)

    view = _read_view_after_supervisors_exit(client, name, user)
    _refuse_if_supervised(name, view)
    workers = [worker for worker in view.workers if is_selected(worker.node_id)]

    # Workers on dead or departed nodes cannot be stopped now, so warn about them.
    nodes_with_workers = {worker.node_id for worker in workers}
    unreachable = [
        f"{runtime.instance} on {node.name}"
        for node in client.members(labels=False, states=("dead", "left"))
        for runtime in node.runtimes
        if runtime.runtime == name and is_selected(node.node_id) and node.node_id not in nodes_with_workers
    ]
    for text in unreachable:
        report(warning_event(f"cannot reach {text}, which is down or cut off; repeat this when that node is back"))
    if not workers and not unreachable:
        report(_nothing_to_stop_event(client, name, user))

    _cancel_all_workers(client, workers, report)
    _wait_until_workers_are_unlisted(client, name, user, is_selected)


def _nothing_to_stop_event(client: AnyClient, name: str, user: str) -> SupervisorEvent:
    service_names = {worker.name for worker in view_for_user(client.workers(), user).workers}
    similar = closest_match(name, sorted(service_names - {name}))
    return SupervisorEvent("has no workers of yours to stop" + (f"; did you mean {similar}?" if similar else ""))


def _wait_until_workers_are_unlisted(
    client: AnyClient, name: str, user: str, is_selected_node: Callable[[str], bool]
) -> None:
    """Gives gossip a moment to remove stopped workers, so that the user's next command no longer lists them."""
    deadline = time.monotonic() + GOSSIP_SETTLE_SECONDS
    while True:
        workers = view_for_user(client.workers(name, user=ALL_USERS), user).workers
        if not any(is_selected_node(worker.node_id) for worker in workers) or time.monotonic() >= deadline:
            return
        time.sleep(_POLL_SECONDS)


def _refuse_if_supervised(name: str, view: ServiceView) -> None:
    """Raises Refused if the service has a running supervisor, because it would replace any stopped worker."""
    if not view.supervisors:
        return
    raise_if_pool(name, view.supervisors)
    nodes = " and ".join(supervisor.node for supervisor in view.supervisors)
    hint = f"stop it first: with Ctrl-C, or on its node with shoal supervise {name} --uninstall"
    if read_on_demand_state(view.supervisors) is not None:
        hint += f". To unload the model only until its next request: shoal cancel --name {name} --everywhere"
    raise Refused(f"a supervisor of {name} runs on {nodes}, and would start the workers again", hint=hint)


def _cancel_all_workers(
    client: AnyClient, workers: Collection[Worker], report: Callable[[SupervisorEvent], object]
) -> None:
    """Cancels the claim of every worker. If some cancellations have failed, raises one `Partial` that lists them."""
    failures: list[Partial] = []
    for worker in workers:
        report(SupervisorEvent(f"stops {describe_worker(worker)}: the count is 0"))
        failure = _cancel_worker_claim(client, worker)
        if failure is not None:
            failures.append(failure)
    if failures:
        hints = dict.fromkeys(failure.hint for failure in failures if failure.hint)
        raise Partial("\n".join(failure.message for failure in failures), hint="; ".join(hints) or None)


def stop_worker(client: AnyClient, worker: Worker) -> str:
    """Stops a worker gracefully, by cancelling its claim. Returns the error message if that fails, and otherwise ""."""
    failure = _cancel_worker_claim(client, worker)
    return "" if failure is None else failure.message


def _cancel_worker_claim(client: AnyClient, worker: Worker) -> Partial | None:
    """Cancels a worker's claim. Returns the failure, if any, with a hint for a person."""
    try:
        with contextlib.suppress(NoMatch):
            client.call("cancel", {"claim_id": worker.claim_id, "node": worker.node_id})
    except ShoalError as error:
        # Advise a retry only if the node is unreachable. A reachable node may refuse: without a cluster key, it lets
        # only the node that started a worker stop it.
        is_unreachable = isinstance(error, (TryAgain, Unreachable))
        hint = "repeat this when the node is back" if is_unreachable else error.hint
        return Partial(f"cannot stop {describe_worker(worker)}: {error.message}", hint=hint)
    return None


def wait_for_claim_end(client: AnyClient, worker: Worker, is_running: Callable[[], bool]) -> None:
    """Blocks until the worker's claim has ended, its node does not answer, or `is_running` returns False."""
    with contextlib.suppress(ShoalError):
        while is_running() and client.call("claims", {"claim_id": worker.claim_id, "node": worker.node_id})["claims"]:
            time.sleep(_DRAINING_POLL_SECONDS)


def has_claim_ended(client: AnyClient, claim_id: str, node_id: str) -> bool:
    """Returns True only if the claim has certainly ended. If its node does not answer, the result is False."""
    with contextlib.suppress(ShoalError):
        answer = query_claim(client, claim_id, node_id)
        if any(row["claim_id"] == claim_id for row in answer["claims"]):
            return False
        # No agent has listed the claim. It may still exist on an agent that did not answer, but only if that agent runs
        # on the worker's machine.
        return not any(
            _is_alive_on_same_machine(client, row["node_id"], node_id) for row in answer.get("unanswered", ())
        )
    return False


def _is_alive_on_same_machine(client: AnyClient, node_id: str, other_id: str) -> bool:
    node = client.show(node_id)
    hosts = {each.addr.rpartition(":")[0] for each in (node, client.show(other_id))}
    return len(hosts) == 1 and node.state not in ("dead", "left")


def query_claim(client: AnyClient, claim_id: str | None, node_id: str) -> dict[str, Any]:
    """Asks a node about one resource claim, and returns the agent's reply.

    The caller must pick the claim out of the reply's list `claims`, which may include others.
    """
    answer = client.call("claims", {"claim_id": claim_id, "node": node_id})
    # The claim exists, but another agent holds it, as when an embedded agent borrows GPUs. So ask all nodes.
    if not answer["claims"] and answer.get("has_ended") is False:
        return client.call("claims", {"all": True})
    return answer


def wait_for_grace_period_end(client: AnyClient, worker: Worker, is_running: Callable[[], bool]) -> None:
    """Blocks while the worker is in its grace period: the time to shut down, during which it keeps its claim.

    Also returns if the claim's node does not answer, or if `is_running` returns False.
    """
    pause_s = _POLL_SECONDS
    with contextlib.suppress(ShoalError):
        answer = query_claim(client, worker.claim_id, worker.node_id)
        while is_running():
            claim = next((row for row in answer["claims"] if row["claim_id"] == worker.claim_id), None)
            if claim is None or not claim.get("stopping"):
                return
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, _STOPPING_POLL_SECONDS)
            answer = client.call("claims", {"claim_id": worker.claim_id, "node": claim["node_id"]})


def _fetch_user_name_once_joined(client: AnyClient) -> str:
    """Waits until the agent has joined its cluster, and returns the name by which the agent knows this user."""
    while is_joining(client.status()):
        time.sleep(_POLL_SECONDS)
    user = fetch_user_name(client)
    time.sleep(PEER_DISCOVERY_SECONDS)
    return user


def _read_view_after_supervisors_exit(client: AnyClient, name: str, user: str) -> ServiceView:
    """Returns the service's workers and supervisors, once no supervisor is listed, or after 2 s.

    It waits because a supervisor that has just exited stays listed for a moment.
    """
    deadline = time.monotonic() + GOSSIP_SETTLE_SECONDS
    while True:
        listing = client.workers(name, user=ALL_USERS)
        view = view_for_user(listing, user)
        # An isolated node never learns that supervisors on other nodes have exited, so it ignores them.
        if listing.picture.isolated:
            local_node_id = client.show().node_id
            view = view._replace(
                supervisors=[supervisor for supervisor in view.supervisors if supervisor.node_id == local_node_id]
            )
        if time.monotonic() > deadline or not view.supervisors:
            return view
        time.sleep(_POLL_SECONDS)

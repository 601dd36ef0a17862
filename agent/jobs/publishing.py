"""Implements `publish`, which registers a server that already runs on this node as a worker.

The server gets the same health checks as a job's worker, but no resources are claimed for it.
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Generator, Mapping

from ...capabilities.support.timed_waits import wait_until
from ..client import requests
from ..errors import BadArgument, Refused, TryAgain
from ..protocol.service_lookup import ALL_USERS
from .claiming.agent_client import JobClient
from .lifecycle.worker import PublishedWorker, instance_name_for_port
from .model.options import JobOptions
from .model.spec import JobTerms

# Seconds to wait for a withdrawn worker with the same port to disappear from the list of workers.
_WITHDRAWAL_WAIT_SECONDS = 2.0
# Timeout in seconds for the agent to list the new worker.
_LISTING_TIMEOUT_SECONDS = 15.0


class PublishedServer:
    """A server during the block of `publish`."""

    def __init__(self, worker: PublishedWorker, changed: threading.Condition) -> None:
        self._worker = worker
        self._news = changed  # notified whenever the worker's state changes

    def wait(self, timeout: float | str | None = None) -> bool:
        """Waits until the worker is ready. Returns False after the timeout."""
        with self._news:
            return wait_until(
                self._news, lambda: self._worker.publications.is_ready, requests.duration_to_seconds(timeout, "timeout")
            )


def validated_server_terms(
    name: str, port: int | None, health: str | None, labels: Mapping[str, object] | None = None
) -> JobTerms:
    """Validates the arguments of `publish`, and returns them as `JobTerms`. Raises BadArgument."""
    if port is None:
        raise BadArgument("the server's port is missing", hint="give it with --port N", path="port")
    options = JobOptions(command=(), publish=name or "", port=port, health=health, labels=labels)
    return JobTerms(**options.checked_fields("term"))


@contextlib.contextmanager
def publish(  # noqa: PLR0913 - the options of the command
    name: str,
    *,
    port: int,
    health: str | None = None,
    labels: Mapping[str, str | int | bool] | None = None,
    report: Callable[[str], object] | None = None,
    socket_path: str | os.PathLike[str] | None = None,
) -> Generator[PublishedServer]:
    """Publishes a server that already runs on this node as a worker, during the block.

    shoal claims no resources for the server, and never stops it. The worker is ready while `port` accepts connections
    or, with `health`, while a GET of that path returns 2xx. `report` is called in another thread with a message at each
    change.

    Raises:
        Refused: this port is already published under the name, or the node has too many workers.
    """
    terms = validated_server_terms(name, port, health, labels)
    state_changed = threading.Condition()

    def notify_waiters() -> None:
        with state_changed:
            state_changed.notify_all()

    def report_safely(text: str) -> None:
        with contextlib.suppress(Exception):  # a closed pipe or a faulty callback must not stop the checks
            if report is not None:
                report(text)

    with JobClient(socket_path) as agent:
        _check_not_yet_published(agent, name, port)
        worker = PublishedWorker(agent, terms, "", notify_waiters, report_safely)
        try:
            with state_changed:
                if not wait_until(
                    state_changed, lambda: worker.publications.is_listed or worker.failure, _LISTING_TIMEOUT_SECONDS
                ):
                    raise TryAgain(f"cannot publish {name}: this node has no address, or its agent does not answer")
            if worker.failure:
                raise Refused(worker.failure)
            worker.start_health_checks(port, knows_port=True)
            yield PublishedServer(worker, state_changed)
        finally:
            worker.close()


def _check_not_yet_published(agent: JobClient, name: str, port: int) -> None:
    """Raises Refused if this node already publishes `port` under `name`.

    The agent would not refuse the duplicate. It would treat it as a new version of the existing worker.
    """
    identity = (agent.hello()["node_id"], instance_name_for_port(port))
    deadline = time.monotonic() + _WITHDRAWAL_WAIT_SECONDS
    while any(
        (worker.node_id, worker.instance) == identity and worker.state != "suspect"
        for worker in agent.workers(name, user=ALL_USERS)
    ):
        if time.monotonic() > deadline:
            raise Refused(f"port {port} of this node is already published as {name}")
        time.sleep(0.1)

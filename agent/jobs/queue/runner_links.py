"""`RunnerLinks`: a job queue's persistent connection (*link*) to its *runner* process on each node.

Threads only log in and read messages; the queue's event loop makes all decisions. A link that stops answering is not
closed, because the ssh agent that opened it may be gone. The link is replaced when a new login succeeds.
"""

from __future__ import annotations

import math
import os
import time
from collections.abc import Container

from ....capabilities.record.release_features import is_older, upgrade_message
from ...errors import ShoalError, TryAgain, UnknownNode, Unreachable
from .. import RUNNER_FLAG
from ..claiming.agent_client import JobClient, NodeAbsence
from ..detached.runner_messages import CopyStatus, PrepareCopy, RunnerOpened, WarningCleared
from ..model.keeper_messages import LinkPing, exit_report_for_error
from ..model.plain import JobMessage
from ..model.spec import Variables
from ..system.events import EventQueue, MessageWriter, start_daemon_thread
from ..system.ssh import LOGIN_TIMEOUT_SECONDS, SshEnvironment, is_login_denied
from .remote_process import RemoteProcess

PING_SECONDS = 3.0
# A node counts as unreachable after more than this many unanswered pings. Pings are counted instead of seconds, because
# a timeout would also expire while this machine is suspended.
_MAX_UNANSWERED_PINGS = 3
# First and maximum delay of the exponential backoff after a failed ssh login, in seconds.
_FIRST_BACKOFF_SECONDS, _MAX_BACKOFF_SECONDS = 1.0, 15.0
# Backoff in seconds after each consecutive ssh login that was denied. The first delay is short, because the home
# directory with the keys may only have been unmounted. The other delays are long, because fail2ban bans a host after
# five failures in ten minutes.
_DENIED_BACKOFF_SECONDS = (5.0, 40.0, 300.0, 600.0)
# Minimum time between two ssh logins that user commands force during the backoff after a denied login. Without this
# limit, `submit` in a loop would cause a login each time.
_FORCED_LOGIN_INTERVAL_SECONDS = 120.0
SSH_AGENT_VARIABLE = b"SSH_AUTH_SOCK"


def ssh_agent_started_at(variables: Variables) -> float:
    """Returns when the ssh agent's socket (SSH_AUTH_SOCK in `variables`) was created; 0 if there is no socket."""
    try:
        return os.stat(variables.get(SSH_AGENT_VARIABLE, b"")).st_mtime
    except OSError:
        return 0.0


class LinkEnded(JobMessage):
    """Reports that the connection to a node has closed, or that a login has failed.

    `is_unknown` means that the local agent does not know the node, or not yet.
    """

    reason: str
    is_unknown: bool = False
    absence: NodeAbsence | None = None


class RunnerSession:
    """One login at a node, and the resulting connection to the queue's runner process there."""

    def __init__(self, node_id: str, name: str) -> None:
        self.node_id: str = node_id
        self.started_at: float = time.monotonic()
        self.writer: MessageWriter | None = None
        self.runner: RemoteProcess = RemoteProcess(node_id)
        self._name = name

    def send(self, message: JobMessage) -> None:
        """Sends a message on this very connection, if it is open. Any thread may call it."""
        if self.writer is not None:
            self.writer.send(message)

    def run(self, inbox: EventQueue, socket: str, ssh_environment: SshEnvironment, queue_id: str) -> None:
        """Logs in, and then posts the node's messages to `inbox` until the connection closes. Runs in its own thread.

        The first message after a successful login is `RunnerOpened`. The last message is always `LinkEnded`.
        """
        ended = LinkEnded(reason=f"the connection to {self._name} has ended")
        try:
            with JobClient(socket) as agent:
                try:
                    opened = self.runner.connect(agent, ssh_environment, RUNNER_FLAG, queue_id)
                except (UnknownNode, Unreachable) as error:
                    ended = LinkEnded(reason=error.message, absence=agent.lookup_absent_node(self.node_id, self._name))
                    if isinstance(error, UnknownNode):
                        ended = ended.replace(reason=f"{self._name} is not in the cluster", is_unknown=True)
                    return
            self.writer = MessageWriter(self.runner.write_fd)
            inbox.post(self, opened)
            for message in self.runner.messages:
                inbox.post(self, message)
            self.writer.close()
        except ShoalError as error:
            ended = LinkEnded(reason=error.message)
        finally:
            inbox.post(self, ended)


class _NodeConnectionState:
    """The state of a job queue's ssh connection to one node, including the backoff for logins."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.open: RunnerSession | None = None
        self.opening: RunnerSession | None = None
        self.failure: LinkEnded | None = None
        """The last failed login or lost connection. It is cleared when a connection opens."""
        self.warning = ""
        self.release = ""
        """The shoal release of the queue's runner process on the node."""
        self.relogin_release = ""
        """The release of the node's agent when a login was last tried.

        The queue logs in again to replace an outdated runner process only once the agent has a newer release.
        """
        self.unanswered_pings = 0
        self.denied_logins = 0
        self.backoff_s = 0.0
        self.failed_at = -math.inf
        self.forced_login_at = -math.inf

    @property
    def is_down(self) -> bool:
        return self.open is None or self.unanswered_pings > _MAX_UNANSWERED_PINGS


class RunnerLinks:
    """A job queue's ssh connections to its runner processes on the nodes, by node id."""

    def __init__(self, inbox: EventQueue, socket: str, queue_id: str, ssh_environment: SshEnvironment) -> None:
        self._inbox = inbox
        self._socket = socket
        self._queue_id = queue_id
        self._nodes: dict[str, _NodeConnectionState] = {}
        self._next_ping_at = 0.0
        self._ssh_environment = ssh_environment
        self._newest_ssh_agent_at = ssh_agent_started_at(ssh_environment.variables)

    @property
    def ssh_environment(self) -> SshEnvironment:
        """The environment variables and directory with which ssh runs for the next logins."""
        return self._ssh_environment

    def adopt_ssh_environment(self, environment: SshEnvironment) -> None:
        """Uses a client's ssh environment for later logins.

        An environment without an ssh agent, as from a job or cron, does not replace one whose ssh agent still runs.
        """
        agent_started_at = ssh_agent_started_at(environment.variables)
        if agent_started_at or not ssh_agent_started_at(self._ssh_environment.variables):
            self._ssh_environment = environment
        # A new ssh agent ends all backoffs, because the user may log out again before a long backoff is over.
        if agent_started_at > self._newest_ssh_agent_at:
            self._newest_ssh_agent_at = agent_started_at
            for node in self._nodes.values():
                node.backoff_s = 0.0

    def end_backoff(self, node_id: str) -> None:
        if node_id in self._nodes:
            self._nodes[node_id].failed_at = -math.inf

    def ensure_link(self, node_id: str, name: str, *, max_backoff_s: float = math.inf) -> None:
        """Starts an ssh login at a node, unless the node is connected or in the backoff after a failure.

        `max_backoff_s` shortens that backoff to at most this many seconds.
        """
        node = self._nodes.setdefault(node_id, _NodeConnectionState(name))
        now = time.monotonic()
        if not node.is_down or now < node.failed_at + min(max_backoff_s, node.backoff_s):
            return
        # Limit how often the backoff after a denied login is cut short, because repeated denials can get this machine
        # banned.
        if node.denied_logins and now < node.failed_at + node.backoff_s:
            if now < node.forced_login_at + _FORCED_LOGIN_INTERVAL_SECONDS:
                return
            node.forced_login_at = now
        self._start_login(node_id, node)

    def _start_login(self, node_id: str, node: _NodeConnectionState) -> None:
        if node.opening is None:
            session = node.opening = RunnerSession(node_id, node.name)
            start_daemon_thread(lambda: session.run(self._inbox, self._socket, self._ssh_environment, self._queue_id))

    def send(self, node_id: str, message: JobMessage) -> bool:
        """Sends a message to the queue's runner process on a node. Returns False if there is no connection.

        A `PrepareCopy` is held back while an outdated runner is being replaced, or if the runner lacks a feature that
        the job needs. The copy is then reported as skipped, so that its task waits again.
        """
        node = self._nodes.get(node_id)
        if node is None or node.open is None or node.open.writer is None:
            return False
        if isinstance(message, PrepareCopy):
            problem = self._replace_outdated_runner(node_id, node, message)
            if not problem:
                problem = self._error_if_runner_lacks_features(node_id, node, message)
            if problem:
                skipped = exit_report_for_error(TryAgain(problem), skip=True)
                self._inbox.post(node.open, CopyStatus(key=message.key, ended=skipped))
                return True
        node.open.writer.send(message)
        return True

    def _replace_outdated_runner(self, node_id: str, node: _NodeConnectionState, request: PrepareCopy) -> str:
        """Logs in again if the node's runner process is older than the node's agent, as after an upgrade.

        Returns why the task must wait while that login is in progress; otherwise "".

        Without the new login, tasks would be started by the old code for as long as the connection lasts. If the login
        fails, the old runner stays in use. A runner with a `warning` is not replaced, because closing its login would
        kill its jobs.
        """
        if node.warning or not is_older(node.release, request.agent_release):
            return ""
        # Log in at most once for each new release of the agent. `is_older` returns False for "", so the case of no
        # earlier try is tested separately.
        if not node.relogin_release or is_older(node.relogin_release, request.agent_release):
            node.relogin_release = request.agent_release
            self._start_login(node_id, node)
        return f"{node.name} was upgraded, so your queue logs in there again" if node.opening else ""

    def _error_if_runner_lacks_features(self, node_id: str, node: _NodeConnectionState, request: PrepareCopy) -> str:
        """Returns an error message if the node's runner process is too old for the job's options; otherwise "".

        While the runner is too old, this also starts a new login to replace it, at a limited rate.
        """
        reasons = (
            upgrade_message(node.release, name, f"the shoal that ssh started on {node.name}")
            for name in request.features
        )
        why = next(filter(None, reasons), "")
        if why and time.monotonic() > node.forced_login_at + max(node.backoff_s, _FORCED_LOGIN_INTERVAL_SECONDS):
            node.forced_login_at = time.monotonic()
            self._start_login(node_id, node)
        return why

    def link_error(self, node_id: str) -> str:
        """Returns why a node is unreachable; "" if the node is connected, or if no failure is recorded yet."""
        node = self._nodes.get(node_id)
        if node is None or not node.is_down:
            return ""
        if node.failure:
            return node.failure.reason
        return f"{node.name} does not answer" if node.open else ""

    def link_errors(self) -> dict[str, str]:
        """Returns the ids of the unreachable nodes, which should get no job, each with the reason.

        Nodes that the agent does not know are omitted, because the agent refuses a request that avoids an unknown node.
        """
        known = (node_id for node_id, node in self._nodes.items() if not (node.failure and node.failure.is_unknown))
        return {node_id: problem for node_id in known if (problem := self.link_error(node_id))}

    def was_node_absent(self, node_id: str) -> bool:
        """Returns True if the last login found that the node is dead or not in the cluster.

        While the node stays absent, a retry is cheap, because it fails before ssh is started.
        """
        failure = self._nodes[node_id].failure if node_id in self._nodes else None
        return failure is not None and (failure.is_unknown or failure.absence is not None)

    def is_up(self, node_id: str) -> bool:
        return node_id in self._nodes and not self._nodes[node_id].is_down

    def connected_nodes(self) -> list[str]:
        return list(filter(self.is_up, self._nodes))

    def is_logging_in(self, node_id: str | None = None) -> bool:
        """Returns True while a login at `node_id` is in progress, or a login at any node if `node_id` is None."""
        return any(node.opening for link_id, node in self._nodes.items() if node_id in (None, link_id))

    def runner_warning(self, node_id: str) -> str:
        node = self._nodes[node_id]
        return node.warning and f"on {node.name}, {node.warning}"

    def handle_session_message(self, session: RunnerSession, message: JobMessage) -> bool:
        """Updates the state of a node's connection for a message from that node.

        Returns False if the caller should ignore the message, because its connection has been replaced or it changes
        nothing.
        """
        node = self._nodes.get(session.node_id)
        if node is None or session not in (node.open, node.opening):
            return False
        if isinstance(message, RunnerOpened):
            if node.open is not None:
                node.open.runner.kill()
            node.open = session
            node.opening = None
            node.failure = None
            node.denied_logins = 0
            node.warning = message.warning
            node.release = message.release
            # Remember the agent's current release, so that only a later upgrade triggers a new login. The runner may be
            # older than the agent for good, for example if it comes from a program's own virtual environment. Logging
            # in again would then only delay the first job.
            node.relogin_release = session.runner.agent_release or node.relogin_release
        elif isinstance(message, WarningCleared):
            node.warning = ""
        elif isinstance(message, LinkEnded):
            return self._handle_link_ended(node, session, message)
        node.unanswered_pings = 0
        return True

    def _handle_link_ended(self, node: _NodeConnectionState, session: RunnerSession, ended: LinkEnded) -> bool:
        """Handles a closed connection or a failed login: logs in again at once, or starts a backoff.

        Returns False if the node is still reachable over another connection.
        """
        now = time.monotonic()
        if session is node.open:
            node.open = None
            # Reconnect without a backoff if the connection had lasted a while, since a new login will probably succeed.
            if now > session.started_at + _MAX_BACKOFF_SECONDS:
                node.backoff_s = 0.0
                self._start_login(session.node_id, node)
                return True
        else:
            node.opening = None
        node.failure = ended
        node.failed_at = now
        if is_login_denied(ended.reason):
            node.backoff_s = _DENIED_BACKOFF_SECONDS[min(node.denied_logins, len(_DENIED_BACKOFF_SECONDS) - 1)]
            node.denied_logins += 1
        else:
            node.backoff_s = min(max(2 * node.backoff_s, _FIRST_BACKOFF_SECONDS), _MAX_BACKOFF_SECONDS)
        if ended.absence is not None and ended.absence.is_forgotten and node.is_down:
            self._close_and_forget_connection(session.node_id)
        return node.is_down

    def _close_and_forget_connection(self, node_id: str) -> None:
        node = self._nodes.pop(node_id)
        for session in filter(None, (node.open, node.opening)):
            session.runner.kill()

    def tick(self, needed: Container[str] | None) -> None:
        """Pings the connected nodes, aborts logins that have timed out, and reconnects to the `needed` nodes.

        If `needed` is None, every node with a recorded connection state is reconnected.
        """
        now = time.monotonic()
        is_ping_due = now >= self._next_ping_at
        if is_ping_due:
            self._next_ping_at = now + PING_SECONDS
        for node_id, node in self._nodes.items():
            if is_ping_due and self.send(node_id, LinkPing()):
                node.unanswered_pings += 1
            if node.opening is not None and now > node.opening.started_at + LOGIN_TIMEOUT_SECONDS:
                node.opening.runner.kill()
            if needed is None or node_id in needed:
                self.ensure_link(node_id, node.name)

    def close(self) -> None:
        for node_id in list(self._nodes):
            self._close_and_forget_connection(node_id)

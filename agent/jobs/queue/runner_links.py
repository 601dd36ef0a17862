"""`RunnerLinks`: one kept link of a queue to its runner on each node. Threads only log in and read.

A silent link is not closed, because the ssh agent that opened it may be gone. It is replaced when a new login succeeds.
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
from ..model.keeper_messages import LinkPing, end_with_error
from ..model.plain import JobMessage
from ..model.spec import Variables
from ..system.events import EventQueue, MessageWriter, start_daemon_thread
from ..system.ssh import LOGIN_TIMEOUT_SECONDS, SshEnvironment, is_login_denied
from .remote_process import RemoteProcess

PING_SECONDS = 3.0
# Unanswered pings after which a node counts as silent. A timeout would also expire while this machine is suspended.
_SILENT_PINGS = 3
# Seconds until the next login after a failure: at first, and at most. Each pause is twice the last.
_FIRST_PAUSE, _LONGEST_PAUSE = 1.0, 15.0
# Seconds until the next login after each refused login in a row. The first pause is short, because the home with the
# keys may only have been unmounted. The others are long, because fail2ban bans after five failures in ten minutes.
_DENIED_PAUSES = (5.0, 40.0, 300.0, 600.0)
# Least seconds between two logins that a user's commands force during such a pause, as a loop of `submit` would.
_URGED_SECONDS = 120.0
SSH_AGENT_VARIABLE = b"SSH_AUTH_SOCK"


def ssh_agent_started_at(variables: Variables) -> float:
    """Returns the time at which the socket of the ssh agent in these variables was made; 0 if there is no socket."""
    try:
        return os.stat(variables.get(SSH_AGENT_VARIABLE, b"")).st_mtime
    except OSError:
        return 0.0


class LinkEnded(JobMessage):
    """A link has ended, or a login has failed. `is_unknown`: the agent does not know the node, perhaps not yet."""

    reason: str
    is_unknown: bool = False
    absence: NodeAbsence | None = None


class RunnerSession:
    """One login, and then one link. It posts `RunnerOpened`, the runner's messages, and at last `LinkEnded`."""

    def __init__(self, node_id: str, name: str) -> None:
        self.node_id: str = node_id
        self.started_at: float = time.monotonic()
        self.writer: MessageWriter | None = None
        self.runner: RemoteProcess = RemoteProcess(node_id)
        self._name = name

    def run(self, inbox: EventQueue, socket: str, caller: SshEnvironment, queue_id: str) -> None:
        ended = LinkEnded(reason=f"the connection to {self._name} has ended")
        try:
            with JobClient(socket) as agent:
                try:
                    opened = self.runner.connect(agent, caller, RUNNER_FLAG, queue_id)
                except (UnknownNode, Unreachable) as error:
                    ended = LinkEnded(reason=error.message, absence=agent.node_absence(self.node_id, self._name))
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


class _NodeLink:
    """The state of one node. `failure`: the last one, until a link is open again.

    `release`: that of the runner. `renewed_for`: the last release of the agent under which a login was tried.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self.open: RunnerSession | None = None
        self.opening: RunnerSession | None = None
        self.failure: LinkEnded | None = None
        self.warning = self.release = self.renewed_for = ""
        self.unanswered = self.refusals = 0
        self.pause, self.tried_at, self.urged_at = 0.0, -math.inf, -math.inf

    @property
    def is_down(self) -> bool:
        return self.open is None or self.unanswered > _SILENT_PINGS


class RunnerLinks:
    """The links by node id. `ssh_environment`: the login whose ssh opens the next ones."""

    def __init__(self, inbox: EventQueue, socket: str, queue_id: str, caller: SshEnvironment) -> None:
        self._inbox, self._socket, self._queue_id = inbox, socket, queue_id
        self._nodes: dict[str, _NodeLink] = {}
        self._ping_at = 0.0
        self._caller, self._newest_keys = caller, ssh_agent_started_at(caller.variables)

    @property
    def ssh_environment(self) -> SshEnvironment:
        return self._caller

    def adopt_ssh_environment(self, caller: SshEnvironment) -> None:
        """Uses this caller's ssh settings for later logins.

        A caller without an ssh agent, such as a job or cron, does not replace a caller whose ssh agent still runs.
        """
        if (since := ssh_agent_started_at(caller.variables)) or not ssh_agent_started_at(self._caller.variables):
            self._caller = caller
        if since > self._newest_keys:  # the user may log out again before a long pause is over
            self._newest_keys = since
            for node in self._nodes.values():
                node.pause = 0.0

    def end_backoff(self, node_id: str) -> None:
        if node_id in self._nodes:
            self._nodes[node_id].tried_at = -math.inf

    def ensure_link(self, node_id: str, name: str, *, max_backoff_s: float = math.inf) -> None:
        """Opens a link, unless there is one.

        `max_backoff_s` shortens the backoff after a failure to that many seconds.
        """
        node = self._nodes.setdefault(node_id, _NodeLink(name))
        now = time.monotonic()
        if not node.is_down or now < node.tried_at + min(max_backoff_s, node.pause):
            return
        if node.refusals and now < node.tried_at + node.pause:
            if now < node.urged_at + _URGED_SECONDS:
                return
            node.urged_at = now
        self._start_login(node_id, node)

    def _start_login(self, node_id: str, node: _NodeLink) -> None:
        if node.opening is None:
            session = node.opening = RunnerSession(node_id, node.name)
            start_daemon_thread(lambda: session.run(self._inbox, self._socket, self._caller, self._queue_id))

    def send(self, node_id: str, message: JobMessage) -> bool:
        """Returns False if there is no link."""
        node = self._nodes.get(node_id)
        if node is None or node.open is None or node.open.writer is None:
            return False
        if isinstance(message, PrepareCopy) and (
            why := self._replace_outdated_runner(node_id, node, message)
            or self._check_runner_features(node_id, node, message)
        ):
            self._inbox.post(node.open, CopyStatus(key=message.key, ended=end_with_error(TryAgain(why), skip=True)))
        else:
            node.open.writer.send(message)
        return True

    def _replace_outdated_runner(self, node_id: str, node: _NodeLink, order: PrepareCopy) -> str:
        """Replaces a runner that has outlived an upgrade, and meanwhile says why the order waits.

        Otherwise its keepers would have the old code for as long as the link lasts. If that one login fails, the old
        runner stays in use. A runner with a `warning` stays too, because closing its login would kill its jobs.
        """
        if node.warning or not is_older(node.release, order.agent_release):
            return ""
        # One login for each newer release. `is_older` is False for an unknown release, so that case is separate.
        if not node.renewed_for or is_older(node.renewed_for, order.agent_release):
            node.renewed_for = order.agent_release
            self._start_login(node_id, node)
        return f"{node.name} was upgraded, so your queue logs in there again" if node.opening else ""

    def _check_runner_features(self, node_id: str, node: _NodeLink, order: PrepareCopy) -> str:
        """Says why the runner would ignore terms of the job, and then keeps trying to replace it."""
        reasons = (
            upgrade_message(node.release, name, f"the shoal that ssh started on {node.name}") for name in order.features
        )
        why = next(filter(None, reasons), "")
        if why and time.monotonic() > node.urged_at + max(node.pause, _URGED_SECONDS):
            node.urged_at = time.monotonic()
            self._start_login(node_id, node)
        return why

    def link_error(self, node_id: str) -> str:
        """Says why a node is not heard; "" if it is, or if the first login is under way."""
        node = self._nodes.get(node_id)
        if node is None or not node.is_down:
            return ""
        return node.failure.reason if node.failure else f"{node.name} does not answer" if node.open else ""

    def link_errors(self) -> dict[str, str]:
        """Returns the nodes that should get no job, with the reasons.

        Nodes that the agent does not know are omitted, because the agent refuses a request that avoids such a node.
        """
        known = (node_id for node_id, node in self._nodes.items() if not (node.failure and node.failure.is_unknown))
        return {node_id: problem for node_id in known if (problem := self.link_error(node_id))}

    def was_node_absent(self, node_id: str) -> bool:
        """Returns True if the last login found the node dead or unknown. While it is so, another try costs no ssh."""
        failure = self._nodes[node_id].failure if node_id in self._nodes else None
        return failure is not None and (failure.is_unknown or failure.absence is not None)

    def is_up(self, node_id: str) -> bool:
        return node_id in self._nodes and not self._nodes[node_id].is_down

    def connected_nodes(self) -> list[str]:
        return list(filter(self.is_up, self._nodes))

    def is_logging_in(self, node_id: str | None = None) -> bool:
        """Returns True during a login at this node, or at any."""
        return any(node.opening for each, node in self._nodes.items() if node_id in (None, each))

    def runner_warning(self, node_id: str) -> str:
        node = self._nodes[node_id]
        return node.warning and f"on {node.name}, {node.warning}"

    def handle_session_message(self, session: RunnerSession, message: JobMessage) -> bool:
        """Notes a message of a session. Returns False if it is of a link that was replaced, or changes nothing."""
        node = self._nodes.get(session.node_id)
        if node is None or session not in (node.open, node.opening):
            return False
        if isinstance(message, RunnerOpened):
            if node.open is not None:
                node.open.runner.kill()
            node.open, node.opening, node.failure, node.warning = session, None, None, message.warning
            node.refusals, node.release = 0, message.release
            # A runner may be older than its agent from the start, as is that of a program's own virtual environment.
            # Another login would find the same runner, and only delay the first job.
            node.renewed_for = session.runner.agent_release or node.renewed_for
        elif isinstance(message, WarningCleared):
            node.warning = ""
        elif isinstance(message, LinkEnded):
            return self._handle_link_ended(node, session, message)
        node.unanswered = 0
        return True

    def _handle_link_ended(self, node: _NodeLink, session: RunnerSession, ended: LinkEnded) -> bool:
        now = time.monotonic()
        if session is node.open:
            node.open = None
            # The link has worked for a while, so a new login will probably succeed.
            if now > session.started_at + _LONGEST_PAUSE:
                node.pause = 0.0
                self._start_login(session.node_id, node)
                return True
        else:
            node.opening = None
        node.failure, node.tried_at = ended, now
        if is_login_denied(ended.reason):
            node.pause = _DENIED_PAUSES[min(node.refusals, len(_DENIED_PAUSES) - 1)]
            node.refusals += 1
        else:
            node.pause = min(max(2 * node.pause, _FIRST_PAUSE), _LONGEST_PAUSE)
        if ended.absence is not None and ended.absence.is_forgotten and node.is_down:
            self._drop_link(session.node_id)
        return node.is_down

    def _drop_link(self, node_id: str) -> None:
        node = self._nodes.pop(node_id)
        for session in filter(None, (node.open, node.opening)):
            session.runner.kill()

    def tick(self, needed: Container[str] | None) -> None:
        """Sends pings, and logs in again where that is due. `needed`: the nodes to do that for; None for all."""
        now = time.monotonic()
        is_ping_due, self._ping_at = now >= self._ping_at, now + PING_SECONDS if now >= self._ping_at else self._ping_at
        for node_id, node in self._nodes.items():
            if is_ping_due and self.send(node_id, LinkPing()):
                node.unanswered += 1
            if node.opening is not None and now > node.opening.started_at + LOGIN_TIMEOUT_SECONDS:
                node.opening.runner.kill()
            if needed is None or node_id in needed:
                self.ensure_link(node_id, node.name)

    def close(self) -> None:
        for node_id in list(self._nodes):
            self._drop_link(node_id)

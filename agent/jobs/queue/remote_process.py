"""Starts a shoal process on a node, without a claim, and connects to it.

The process is a *runner*, which runs the tasks of a job queue, or a *bridge*, which forwards requests to the job queue
of its node.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterator
from typing import TYPE_CHECKING

from ...errors import ShoalError, TryAgain, Unreachable
from .. import BRIDGE_FLAG
from ..detached.runner_messages import OpenRunner, RunnerOpened
from ..model.plain import JobMessage
from ..model.spec import Variables
from ..system import events, ssh

if TYPE_CHECKING:
    from ...client.client import Client
    from ...client.values import Node


class RemoteProcess:
    """A shoal process that is started on `node`, over ssh unless the node is the local one.

    After `connect`, write messages to `write_fd`, and read the replies from `messages`.
    """

    def __init__(self, node: str) -> None:
        self._node = node
        self._login = ssh.NodeLogin()
        self.write_fd: int = -1
        self.messages: Iterator[JobMessage] = iter(())
        self.agent_release: str = ""
        """The release of the node's agent at the time of the login; "" before the login, or if none is reported."""

    def connect(
        self, agent: Client, ssh_environment: ssh.SshEnvironment, flag: str, queue_id: str = ""
    ) -> RunnerOpened:
        """Starts shoal on the node with the command-line `flag`, and returns its reply to the handshake.

        Raises ShoalError, including UnknownNode.
        """
        node = agent.call("show", {"node": self._node})["node"]
        name = node["name"]
        is_local = node["here"]
        if node["state"] in ("dead", "left"):
            raise Unreachable(f"{name} {'is dead' if node['state'] == 'dead' else 'has left'}")

        # The node's agent says which Python and which socket the new process must use.
        launch = agent.call("claims", {"node": node["node_id"]}).get("launch")
        if launch is None:
            raise TryAgain(f"the agent of {name} cannot run submitted jobs until it is upgraded")
        self.agent_release = launch.get("version", "")
        request = OpenRunner(queue_id=queue_id, node_id=node["node_id"], socket=launch["socket"])
        if is_local:
            # Use this process's environment. Under another HOME, the new process would not find the records of the jobs
            # that its predecessor started.
            ssh_environment = ssh.SshEnvironment(variables=dict(os.environb), directory=b"/")

        hosts = [None] if is_local else ssh.candidate_hosts(node)
        try:
            logins = self._login.connect_to_hosts(ssh_environment, hosts, flag, launch["python"])
            for connection, initial_bytes in logins:
                opened = self._handshake(connection, initial_bytes, request)
                if not opened.problem:
                    return opened
                self._login.failure_reason = opened.problem
                if not opened.is_elsewhere:  # try the next host only if this host was the wrong machine
                    break
        except OSError as error:
            if events.is_signal_timeout(error):
                raise
            self._login.failure_reason = f"{error.strerror}"
        raise Unreachable(f"{ssh.LOGIN_FAILED_PREFIX} {name}: {self._login.failure_reason}")

    def _handshake(self, connection: ssh.SshProcess, initial_bytes: bytes, request: OpenRunner) -> RunnerOpened:
        """Sends the opening request, and returns the remote process's reply. Closes the connection on failure."""
        events.send_message(connection.write_fd, request)
        messages = events.read_messages(connection.read_fd, initial_bytes)
        reply = next(messages, None)
        if isinstance(reply, RunnerOpened) and not reply.problem:
            self.write_fd = connection.write_fd
            self.messages = itertools.chain(messages, self._kill_ssh_when_iterated(connection))
            return reply

        events.close_descriptors(connection.write_fd)
        list(self._kill_ssh_when_iterated(connection))
        if isinstance(reply, RunnerOpened):
            return reply
        return RunnerOpened(problem=connection.failure_reason())

    def _kill_ssh_when_iterated(self, connection: ssh.SshProcess) -> Iterator[JobMessage]:
        """Kills the ssh process and waits for it.

        This is an empty generator, so that it can be chained after the messages from ssh.
        """
        events.close_descriptors(connection.read_fd)
        connection.process.kill()
        connection.process.wait()
        yield from ()

    def kill(self) -> None:
        """Aborts the login or kills the open connection. Safe to call from any thread."""
        if (connection := self._login.stop()) is not None:
            with contextlib.suppress(OSError):
                connection.process.kill()


def probe_login(agent: Client, node: Node, variables: Variables, seconds: float = ssh.LOGIN_TIMEOUT_SECONDS) -> str:
    """Tests whether a job could log in at a node, and leaves nothing running there. Returns the error, or ""."""
    process = RemoteProcess(node.node_id)
    failure = f"cannot start shoal on {node.name}: the login took over {seconds:g} s"

    def log_in() -> None:
        nonlocal failure
        try:
            process.connect(agent, ssh.SshEnvironment(variables=variables, directory=b"."), BRIDGE_FLAG)
            failure = ""
            events.close_descriptors(process.write_fd)
            list(process.messages)  # read until ssh exits
        except ShoalError as error:
            failure = error.message

    try:
        # Log in from a thread that can be abandoned, because a child of ssh can keep the pipes open after ssh is
        # killed.
        events.start_daemon_thread(log_in).join_within(seconds)
        return failure
    finally:
        process.kill()

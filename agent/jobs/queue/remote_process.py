"""Starts shoal on a node without a claim: the runner of a queue, or the bridge to another queue."""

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


class FarEnd:
    """A process on the node `wanted`. After `open`, it takes messages on `writing`, and answers in `messages`."""

    def __init__(self, wanted: str) -> None:
        self._wanted, self._login = wanted, ssh.Login()
        self.writing: int = -1
        self.messages: Iterator[JobMessage] = iter(())
        self.agent_release: str = ""
        """The release that the node's agent had at the login; "" before it, or if the agent does not say."""

    def open(self, agent: Client, caller: ssh.SshCaller, flag: str, queue_id: str = "") -> RunnerOpened:
        """Logs in, and returns the far end's answer. Raises ShoalError, also UnknownNode."""
        node = agent.call("show", {"node": self._wanted})["node"]
        name, is_here = node["name"], node["here"]
        if node["state"] in ("dead", "left"):
            raise Unreachable(f"{name} {'is dead' if node['state'] == 'dead' else 'has left'}")
        if (launch := agent.call("claims", {"node": node["node_id"]}).get("launch")) is None:
            raise TryAgain(f"the agent of {name} cannot run submitted jobs until it is upgraded")
        self.agent_release = launch.get("version", "")
        order = OpenRunner(queue_id=queue_id, node_id=node["node_id"], socket=launch["socket"])
        if is_here:  # a runner with another HOME would not find the starts of the last one
            caller = ssh.SshCaller(variables=dict(os.environb), directory=b"/")
        hosts = [None] if is_here else ssh.hosts(node)
        try:
            for connection, first in self._login.greeted(caller, hosts, flag, launch["python"]):
                opened = self._introduce(connection, first, order)
                if not opened.problem:
                    return opened
                self._login.failure = opened.problem
                if not opened.is_elsewhere:
                    break
        except OSError as error:
            if events.is_alarm(error):
                raise
            self._login.failure = f"{error.strerror}"
        raise Unreachable(f"{ssh.LOGIN_FAILED} {name}: {self._login.failure}")

    def _introduce(self, connection: ssh.Ssh, first: bytes, order: OpenRunner) -> RunnerOpened:
        """Returns the far end's answer to the order. After a problem, the connection is closed."""
        events.send(connection.writing, order)
        messages = events.messages(connection.reading, first)
        if isinstance(opened := next(messages, None), RunnerOpened) and not opened.problem:
            self.writing, self.messages = connection.writing, itertools.chain(messages, self._finish(connection))
            return opened
        events.close(connection.writing)
        list(self._finish(connection))
        return opened if isinstance(opened, RunnerOpened) else RunnerOpened(problem=connection.failure())

    def _finish(self, connection: ssh.Ssh) -> Iterator[JobMessage]:
        events.close(connection.reading)
        connection.process.kill()
        connection.process.wait()
        yield from ()

    def kill(self) -> None:
        """Ends the connection, from any thread."""
        if (connection := self._login.stop()) is not None:
            with contextlib.suppress(OSError):
                connection.process.kill()


def login_failure(agent: Client, node: Node, variables: Variables, seconds: float = ssh.LOGIN_SECONDS) -> str:
    """Logs in at a node as a job would, and leaves nothing there. Returns why that failed, or ""."""
    far_end, failure = FarEnd(node.node_id), f"cannot start shoal on {node.name}: the login took over {seconds:g} s"

    def log_in() -> None:
        nonlocal failure
        try:
            far_end.open(agent, ssh.SshCaller(variables=variables, directory=b"."), BRIDGE_FLAG)
            failure = ""
            events.close(far_end.writing)
            list(far_end.messages)  # up to the end of ssh
        except ShoalError as error:
            failure = error.message

    try:
        events.in_thread(log_in).join(seconds)  # a child of ssh can keep the pipes open after the kill
        return failure
    finally:
        far_end.kill()

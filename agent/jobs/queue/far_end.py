"""Starts shoal on a node without a claim: the runner of a queue, or the bridge to another queue."""

from __future__ import annotations

import contextlib
import itertools
import os

from ...errors import ShoalError, TryAgain, Unreachable
from .. import events, ssh
from ..detached.orders import OpenRunner, RunnerOpened

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator

    from ...client.client import Client
    from ..values import JobMessage


class FarEnd:
    """A process on the node `wanted`. After `open`, it takes messages on `writing`, and answers in `messages`."""

    def __init__(self, wanted: str) -> None:
        self._wanted = wanted
        self._ssh: ssh.Ssh | None = None
        self._is_killed = False
        self.writing: int = -1
        self.messages: Iterator[JobMessage] = iter(())

    def open(self, agent: Client, caller: ssh.SshCaller, flag: str, queue_id: str = "") -> RunnerOpened:
        """Logs in by the node's name, or else by its address. Raises ShoalError, also UnknownNode."""
        node = agent.call("show", {"node": self._wanted})["node"]
        name, is_here = node["name"], node["here"]
        if node["state"] in ("dead", "left"):
            raise Unreachable(f"{name} {'is dead' if node['state'] == 'dead' else 'has left'}")
        if (launch := agent.call("claims", {"node": node["node_id"]}).get("launch")) is None:
            raise TryAgain(f"the agent of {name} cannot run submitted jobs until it is upgraded")
        order, why = (
            OpenRunner(queue_id=queue_id, node_id=node["node_id"], socket=launch["socket"]),
            "it has no address",
        )
        if is_here:  # a runner with another HOME would not find the starts of the last one
            caller = ssh.SshCaller(variables=dict(os.environb), directory=b"/")
        for host in [None] if is_here else ssh.hosts(node):
            try:
                opened, may_go_on = self._log_in(ssh.Ssh(caller, host, flag), launch["python"], order)
            except OSError as error:
                raise Unreachable(f"cannot start shoal on {name}: {error.strerror}") from None
            if not opened.problem:
                return opened
            why = opened.problem
            if not may_go_on:
                break
        raise Unreachable(f"cannot start shoal on {name}: {why}")

    def _log_in(self, connection: ssh.Ssh, python: str, order: OpenRunner) -> tuple[RunnerOpened, bool]:
        """Returns the far end's answer, and whether another host is worth a try after a problem."""
        self._ssh = connection
        if self._is_killed:
            self.kill()
        opened = None
        if (first := connection.greet(python)) is not None:
            events.send(connection.writing, order)
            messages = events.messages(connection.reading, first)
            if isinstance(opened := next(messages, None), RunnerOpened) and not opened.problem:
                self.writing, self.messages = connection.writing, itertools.chain(messages, self._finish(connection))
                return opened, False
        events.close(connection.writing)
        list(self._finish(connection))
        if isinstance(opened, RunnerOpened):
            return opened, opened.is_elsewhere
        why = "the login took too long" if self._is_killed else connection.failure()
        return RunnerOpened(problem=why), connection.is_unresolved

    def _finish(self, connection: ssh.Ssh) -> Iterator[JobMessage]:
        events.close(connection.reading)
        connection.process.kill()
        connection.process.wait()
        yield from ()

    def kill(self) -> None:
        """Ends the connection, from any thread."""
        self._is_killed = True
        if self._ssh is not None:
            with contextlib.suppress(OSError, ShoalError):
                self._ssh.process.kill()

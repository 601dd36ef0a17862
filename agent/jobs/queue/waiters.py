"""`QueueWaiter`: one request of a queue in the line. A thread waits for it, and posts the outcome."""

from __future__ import annotations

import threading

from ...client.claim import NotReserved
from ...errors import AgentClosed, ShoalError
from ..agent_client import JobClient
from ..events import Events, in_thread
from ..values import JobMessage

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Any


class ClaimsGranted(JobMessage):
    """The answer of `reserve`. The waiter holds the claims until it is closed."""

    answer: Mapping[str, Any]


class ClaimsRefused(JobMessage):
    """The request has ended. Without a `verdict`, the agent has not judged it."""

    verdict: str
    reason: str


class QueueWaiter:
    """A request with the arguments `args`. `text`: what it waits for."""

    def __init__(self, socket: str, inbox: Events, args: Mapping[str, Any]) -> None:
        self.text: str = ""
        self._agent, self._closed = JobClient(socket), threading.Event()
        in_thread(lambda: self._wait(inbox, args))

    def _wait(self, inbox: Events, args: Mapping[str, Any]) -> None:
        with self._agent:
            try:
                stream, answer = self._agent.wait_in_line(args, self._hear)
            except NotReserved as refusal:
                inbox.post(self, ClaimsRefused(verdict=refusal.verdict, reason=refusal.message.partition("\n")[0]))
            except ShoalError as error:
                if not isinstance(error, AgentClosed):
                    inbox.post(self, ClaimsRefused(verdict="", reason=error.message))
            else:
                inbox.post(self, ClaimsGranted(answer=answer))
                self._closed.wait()
                stream.close()

    def _hear(self, text: str, _seconds: float) -> None:
        self.text = text

    def close(self) -> None:
        """Leaves the line, or releases the claims that no keeper has adopted. Does not wait."""
        self._agent.close()
        self._closed.set()

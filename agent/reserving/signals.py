"""`ClaimSignals`: wakes the tasks that wait for or renew a claim, when a node signals that the claim has changed."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator


class ClaimSignals:
    """Passes signals on to their listeners. A signal is a node's notification that a claim has changed.

    A signal only prompts a listener to ask the node about the claim, so a forged or stray signal does no harm.
    """

    def __init__(self) -> None:
        self._listeners: dict[str, list[Callable[[str], None]]] = {}

    @contextlib.contextmanager
    def subscribe(self, claim_id: str, listener: Callable[[str], None]) -> Generator[None]:
        """During the block, calls `listener` with the sending node's id whenever a signal for this claim arrives."""
        listeners = self._listeners.setdefault(claim_id, [])
        listeners.append(listener)
        try:
            yield
        finally:
            listeners.remove(listener)
            if not listeners:
                del self._listeners[claim_id]

    def notify_listeners(self, claim_id: str, node_id: str) -> None:
        for listener in self._listeners.get(claim_id, ()):
            listener(node_id)

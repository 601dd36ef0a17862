"""Reads and writes `peers.json` in the state directory. `peers_file` has the format of its content."""

import threading

import trio

from ...capabilities.values.checks import of_kind
from ..errors import StateUnusable
from ..log import Log
from ..node.state.directory import StateDirectory, load_checked

log: Log = Log("shoal.agent")

PEERS = "peers"


def stored_content(state: StateDirectory | None) -> list[object]:
    """Returns the content of the file; an empty list if the file is missing or damaged."""
    return load_checked(state, PEERS, lambda value: of_kind(value, PEERS, "a list", list)) or []


class PeersWriter:
    """Brings the file up to `wanted`. A failed write is logged, and the next write tries again."""

    def __init__(self, state: StateDirectory) -> None:
        self._state = state
        self._writing = threading.Lock()
        self.stored: list[object] = stored_content(state)
        """The content that the file has."""
        self.wanted: list[object] = self.stored
        """The content that the file should have. Replace the list and never change it, because a thread reads it."""

    async def write_in_thread(self) -> None:
        """Writes without blocking the event loop. Starts no thread if the file is up to date."""
        if self.wanted != self.stored:
            await trio.to_thread.run_sync(self.write)

    def write(self) -> None:
        """Writes in the calling thread, unless the file is up to date."""
        with self._writing:
            content = self.wanted  # read under the lock, so that a slow thread cannot undo a later write
            if content == self.stored:
                return
            try:
                self._state.save(PEERS, content)
            except StateUnusable as error:
                log.warning("state.not_stored", error=error.message)
            else:
                self.stored = content

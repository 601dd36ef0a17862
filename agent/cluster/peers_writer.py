"""Reads and writes `peers.json` in the state directory. `peers_file` has the format of its content."""

from ...capabilities.values.checks import check_instance
from ..errors import StateUnusable
from ..log import Log
from ..node.state.change_queue import PlannedChange
from ..node.state.directory import StateDirectory, load_checked

log: Log = Log("shoal.agent")

PEERS_FILE = "peers"


def load_peers_file(state: StateDirectory | None) -> list[object]:
    """Returns the content of the file; an empty list if the file is missing or damaged."""
    return load_checked(state, PEERS_FILE, lambda value: check_instance(value, PEERS_FILE, "a list", list)) or []


class PeersFileWriter:
    """Brings the file up to `wanted`. A failed write is logged, and the next write tries again."""

    def __init__(self, state: StateDirectory) -> None:
        self._state = state
        self.stored: list[object] = load_peers_file(state)
        """The content that the file has."""
        self.wanted: list[object] = self.stored
        """The content that the file should have. Replace the list and never change it, because a thread reads it."""

    def plan_write(self) -> PlannedChange[None]:
        """Plans the write for a `ChangeQueue`. It needs no thread if the file is up to date."""
        content = self.wanted
        if content == self.stored:
            return PlannedChange(apply=lambda: None)
        return PlannedChange(store=lambda: self._write(content), apply=lambda: None)

    def _write(self, content: list[object]) -> None:
        try:
            self._state.save(PEERS_FILE, content)
        except StateUnusable as error:
            log.warning("state.not_stored", error=error.message)
        else:
            self.stored = content

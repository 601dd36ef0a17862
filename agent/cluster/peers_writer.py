"""Reads and writes `peers.json` in the state directory. The module `peers_file` defines the file's format."""

from ...capabilities.values.checks import check_instance
from ..errors import StateUnusable
from ..log import Log
from ..node.state.change_queue import PlannedChange
from ..node.state.directory import StateDirectory, load_and_decode_state

log: Log = Log("shoal.agent")

PEERS_FILE = "peers"


def load_peers_file(state: StateDirectory | None) -> list[object]:
    """Returns the content of `peers.json`, or an empty list if the file is missing or damaged."""
    return (
        load_and_decode_state(state, PEERS_FILE, lambda value: check_instance(value, PEERS_FILE, "a list", list)) or []
    )


class PeersFileWriter:
    """Writes `peers.json` when its desired content has changed. A failed write is logged, and retried next time."""

    def __init__(self, state: StateDirectory) -> None:
        self._state = state
        self.stored_content: list[object] = load_peers_file(state)
        """The content of `peers.json` as last read from or written to disk."""
        self.desired_content: list[object] = self.stored_content
        """The content that `peers.json` should have. Replace the list but never modify it: another thread reads it."""

    def plan_write(self) -> PlannedChange[None]:
        """Returns a pending write of the desired content to `peers.json`, for a `ChangeQueue` to execute.

        If the file is already up to date, the result does no I/O, so the queue need not use a worker thread.
        """
        content = self.desired_content
        if content == self.stored_content:
            return PlannedChange(apply=lambda: None)
        return PlannedChange(store=lambda: self._write_file_or_log_failure(content), apply=lambda: None)

    def _write_file_or_log_failure(self, content: list[object]) -> None:
        try:
            self._state.save(PEERS_FILE, content)
        except StateUnusable as error:
            log.warning("state.not_stored", error=error.message)
        else:
            self.stored_content = content

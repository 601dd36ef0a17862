"""Saves the list of other nodes' workers when this agent stops, and restores the list at the next start.

When all agents restart together, the workers keep serving. But the first agent to come back has no peer that could tell
it about those workers. So that agent lists the saved workers, in the state "suspect", until their nodes gossip again. A
worker is shown in the same state when only the agent on its own node restarts.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import attrs
import trio

from ...gossip.values.member import Member, SectionKind
from ...placement.index.view import View
from ...placement.index.workers import WorkerListing, build_worker_listing, list_workers
from ...placement.nodes.node_record import NodeRecord, NodeState
from ..errors import StateUnusable
from ..node.clock import Clock
from ..node.runtime_section import RuntimesPayload
from ..node.state.directory import StateDirectory, load_and_decode_state

_FILE = "workers"
# Maximum number of nodes whose workers are saved, so that the agent stops quickly. In a larger cluster, some other
# agent will be running and can supply the list.
_MAX_NODES = 64
# The saved list of workers is used only if the agent starts again within this many seconds.
_MAX_FILE_AGE_SECONDS = 60.0


class SavedWorkers:
    """Keeps the workers of other nodes listed across a restart of this agent, until gossip reports them again."""

    def __init__(
        self, state: StateDirectory | None, clock: Clock, get_member: Callable[[bytes], Member | None]
    ) -> None:
        self._state, self._clock, self._get_member = state, clock, get_member
        self._nodes: dict[bytes, NodeRecord] = load_and_decode_state(state, _FILE, self._parse_saved_nodes) or {}

    def list_workers(self, view: View, name: str | None, now: float) -> WorkerListing:
        """Returns the cluster's workers, including those that were saved before this agent restarted.

        A node's saved workers are included only until that node gossips its current workers.
        """
        saved_nodes = [
            record for node_id, record in self._nodes.items() if not self._has_node_gossiped_its_workers(node_id)
        ]
        # Once every saved worker has expired or been superseded by gossip, drop the saved data.
        if not build_worker_listing(saved_nodes, None, now).workers:
            self._nodes = {}
            return list_workers(view, name, now)
        return build_worker_listing((*view, *saved_nodes), name, now)

    def _has_node_gossiped_its_workers(self, node_id: bytes) -> bool:
        member = self._get_member(node_id)
        return member is not None and SectionKind.RUNTIMES in member.sections

    def save(self, view: View, now: float) -> None:
        """Saves the list of workers that run on other nodes, so that this agent still knows them after its restart.

        At most `_MAX_NODES` nodes are included. An error in writing the file is ignored. The file contains:

            {"boot": BOOT_ID, "at": UNIX_TIME, "nodes": [[NODE_ID, NODE_NAME, HEX_ENCODED_WORKERS], ...]}
        """
        if self._state is None:
            return
        node_ids = {worker.node_id for worker in list_workers(view, None, now).workers} - {view.here}
        nodes = filter(None, map(view.get, sorted(node_ids)[:_MAX_NODES]))
        rows = [
            [node.node_id, node.name, RuntimesPayload(node.runtimes, node.starting).encode().hex()] for node in nodes
        ]
        # If there are no workers, do not create a file, but do overwrite an old file.
        if rows or self._state.has_file_or_change_log(_FILE):
            with contextlib.suppress(StateUnusable):
                file_content = {"boot": self._clock.boot, "at": self._current_wall_clock_time(), "nodes": rows}
                self._state.save(_FILE, file_content, is_synced=False)

    def _current_wall_clock_time(self) -> float:
        return self._clock.unix() + self._clock.wall_step

    def _parse_saved_nodes(self, file_content: Any) -> dict[bytes, NodeRecord]:
        """Parses the list of other nodes' workers that this agent saved before its restart. Returns records by node id.

        Returns {} if the file is too old or predates a reboot. The file contains:

            {"boot": BOOT_ID, "at": UNIX_TIME, "nodes": [[NODE_ID, NODE_NAME, HEX_ENCODED_WORKERS], ...]}
        """
        has_rebooted = file_content["boot"] != self._clock.boot
        if has_rebooted or abs(self._current_wall_clock_time() - file_content["at"]) > _MAX_FILE_AGE_SECONDS:
            return {}
        return {
            bytes.fromhex(node_id): NodeRecord(
                node_id=node_id,
                name=name,
                # Treat the node like one whose agent has stopped for a restart. Its workers are then listed as suspect
                # for a grace period, and hidden afterwards.
                state=NodeState.LEFT,
                since=trio.current_time(),
                **attrs.asdict(RuntimesPayload.decode(bytes.fromhex(runtimes_hex)), recurse=False),
            )
            for node_id, name, runtimes_hex, *_future_fields in file_content["nodes"]
        }

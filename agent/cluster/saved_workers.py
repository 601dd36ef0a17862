"""`SavedWorkers`: the workers of other nodes, carried from a stop of this agent to its next start.

When all agents restart together, the first one has nobody to ask, while the workers serve on. So the call `workers`
lists them as suspect until their nodes are heard, as it does when only their own agent restarts.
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
from ..node.state.directory import StateDirectory, load_checked

_FILE = "workers"
# Limit of the stored nodes, so that a stop stays quick. In a larger cluster, some agent is there to be asked.
_MAX_NODES = 64
# Seconds after a stop for which its list is used.
_FRESH_SECONDS = 60.0


class SavedWorkers:
    """`member` returns what gossip knows of a node."""

    def __init__(self, state: StateDirectory | None, clock: Clock, member: Callable[[bytes], Member | None]) -> None:
        self._state, self._clock, self._member = state, clock, member
        self._nodes: dict[bytes, NodeRecord] = load_checked(state, _FILE, self._parse_saved_nodes) or {}

    def list_workers(self, view: View, name: str | None, now: float) -> WorkerListing:
        """Returns the workers of the view, and those of the nodes that it does not know well enough yet."""
        unheard = [record for key, record in self._nodes.items() if not self._has_gossiped_runtimes(key)]
        if not build_worker_listing(unheard, None, now).workers:
            self._nodes = {}
            return list_workers(view, name, now)
        return build_worker_listing((*view, *unheard), name, now)

    def _has_gossiped_runtimes(self, node_id: bytes) -> bool:
        member = self._member(node_id)
        return member is not None and SectionKind.RUNTIMES in member.sections

    def save(self, view: View, now: float) -> None:
        if self._state is None:
            return
        listed = {worker.node_id for worker in list_workers(view, None, now).workers} - {view.here}
        rows = [
            [node.node_id, node.name, RuntimesPayload(node.runtimes, node.starting).encode().hex()]
            for node in filter(None, map(view.get, sorted(listed)[:_MAX_NODES]))
        ]
        if rows or self._state.has_file_or_log(_FILE):
            with contextlib.suppress(StateUnusable):
                value = {"boot": self._clock.boot, "at": self._wall_time(), "nodes": rows}
                self._state.save(_FILE, value, is_synced=False)

    def _wall_time(self) -> float:
        return self._clock.unix() + self._clock.wall_step

    def _parse_saved_nodes(self, value: Any) -> dict[bytes, NodeRecord]:
        if value["boot"] != self._clock.boot or abs(self._wall_time() - value["at"]) > _FRESH_SECONDS:
            return {}
        return {
            bytes.fromhex(node_id): NodeRecord(
                node_id=node_id,
                name=name,
                state=NodeState.LEFT,  # so its workers are suspect, and hidden after the time for a restart
                since=trio.current_time(),
                **attrs.asdict(RuntimesPayload.decode(bytes.fromhex(section)), recurse=False),
            )
            for node_id, name, section, *_later in value["nodes"]
        }

"""Remembers which keys each node had, also when all agents restart at the same time.

After a restart of the whole cluster, a node that is still down is in no member table. A key rotation would then
overlook that node and remove its only key, and the node could never rejoin. `PeerMemory` stores the table.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any, cast

import attrs

from ...placement.index.view import View
from ...placement.nodes.naming import is_id_prefix
from ..config.node_name import is_name

# Seconds for which an absent node is remembered. Gossip keeps a tombstone equally long.
ABSENT_SECONDS = 7 * 86400
# Limit of nodes in the file, which keeps it near 100 KB. In larger clusters the nodes with the highest ids are not
# remembered.
MAX_HOLDERS = 1024
_TABLE = "holders"
_NODE_ID = re.compile("[0-9a-f]{32}")


@attrs.frozen
class KeyHolder:
    """A node and the ids of its keys. `gone_at`: Unix time since which it is absent; 0 for a current member."""

    name: str
    keys: tuple[str, ...]
    gone_at: int = 0


class KeyHolders:
    """The key ids of the nodes that this agent or its earlier runs knew.

    `keys`: a callback that returns the key ids of each current member, by node id in hex.
    """

    def __init__(
        self,
        stored: Iterable[object],
        view: Callable[[], View],
        forgotten: Callable[[], Container[str]] = tuple,
        deaths: Callable[[], Mapping[str, int]] = dict,
    ) -> None:
        """`forgotten`: returns the ids on which `forget` was called at any node.

        `deaths`: returns the Unix time of death of each node that has been dead for over a day.
        """
        self._view = view
        self._forgotten = forgotten
        self._deaths = deaths
        self._members: dict[str, KeyHolder] = {}
        now = int(time.time())
        self._before = {
            node_id: attrs.evolve(holder, gone_at=min(holder.gone_at or now, now))
            for node_id, holder in _holders(stored)
        }
        self.keys: Callable[[], Mapping[str, tuple[str, ...]]] = dict

    def absent(self) -> Mapping[str, KeyHolder]:
        """Returns the nodes that have been dead for over a day, or have not been seen since this agent's restart."""
        view, forgotten, deaths, now = self._view(), self._forgotten(), self._deaths(), time.time()
        for node_id, died_at in deaths.items():
            if (holder := self._members.pop(node_id, self._before.get(node_id))) and holder.gone_at != died_at:
                self._before[node_id] = attrs.evolve(holder, gone_at=died_at)
        # A reinstalled machine has its name with a new id, and its old id does not return.
        names = {record.name for record in view.records if record.node_id not in deaths} if deaths else ()
        self._before = {
            node_id: holder
            for node_id, holder in self._before.items()
            if (holder.name not in names if node_id in deaths else node_id not in view)
            and node_id not in forgotten
            and now - holder.gone_at < ABSENT_SECONDS
        }
        return self._before

    def forget(self, wanted: str) -> str | None:
        """Forgets the absent node with this name or id prefix, and returns its id; None if there is none."""
        for node_id, holder in self.absent().items():
            if wanted == holder.name or is_id_prefix(wanted, node_id):
                del self._before[node_id]
                return node_id
        return None

    def rows(self) -> list[object]:
        """Returns the entry for the peers file that lists each node's key ids; an empty list if no node has keys."""
        view = self._view()
        known = {
            node_id: KeyHolder(record.name, keys)
            for node_id, keys in self.keys().items()
            if keys and node_id != view.here and (record := view.get(node_id)) is not None
        }
        holders = sorted({**self.absent(), **known}.items())[:MAX_HOLDERS]
        self._members = known
        return [{_TABLE: {node_id: [h.name, h.gone_at, *h.keys] for node_id, h in holders}}] if holders else []


def is_node_id(text: str) -> bool:
    return _NODE_ID.fullmatch(text) is not None


def stored_entries(stored: Iterable[object]) -> Iterator[tuple[str, Any]]:
    """Yields the keys and values of all maps among the items of a stored list."""
    for item in stored:
        if isinstance(item, dict):
            yield from cast("dict[str, object]", item).items()


def _holders(stored: Iterable[object]) -> Iterator[tuple[str, KeyHolder]]:
    """Yields the valid entries of the stored table."""
    for node_id, row in stored_entries(table for name, table in stored_entries(stored) if name == _TABLE):
        match row:
            case [str(name), int(gone_at), *keys] if is_node_id(node_id) and is_name(name):
                yield node_id, KeyHolder(name, tuple(map(str, cast("list[object]", keys))), gone_at)
            case _:
                pass

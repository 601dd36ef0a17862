"""A change of the cluster, as a value. Every `watch` yields it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from .node import Node, nodes_of


class Change(NamedTuple):
    """One change of the cluster, with the node as it is afterwards.

    `kind` is joined, suspected, refuted (alive again), failed, left, replaced, forgotten, address, record, schedule,
    runtimes, engines, history, keys, claims, vitals, load, claim-lost, udp-broken, udp-works, name-conflict, isolated,
    connected or conflict. `snapshot` and `resync` have all `nodes`, and replace everything before. `resumed`: no change
    was lost. `bookmark`: nothing changed. `disconnected`: the client lost the agent, and waits for it.

    `token`: the position after this change, for `resume`. `keys`: the labels that a `record` changed, or each
    `name/instance` that `runtimes` published, changed or withdrew. `detail`: the new band of a `load` (light, busy or
    full), or the id of a lost claim. `at`: Unix time.
    """

    kind: str
    node_id: str = ""
    node: Node | None = None
    other: Node | None = None
    nodes: tuple[Node, ...] = ()
    keys: tuple[str, ...] = ()
    token: str = ""
    at: float = 0.0
    isolated: bool | None = None
    detail: str = ""

    @classmethod
    def of(cls, event: Mapping[str, Any]) -> Change:
        """Reads one event of the `watch` stream."""
        node, other = event.get("node"), event.get("other")
        return cls(
            kind=event["event"],
            node_id=event.get("node_id") or "",
            node=None if node is None else Node.of(node),
            other=None if other is None else Node.of(other),
            nodes=nodes_of(event.get("nodes") or ()),
            keys=tuple(event.get("keys") or ()),
            token=event.get("token") or "",
            at=event.get("at") or 0.0,
            isolated=event.get("isolated"),
            detail=event.get("detail") or "",
        )

"""Defines `Change`, the event that every `watch` method yields when something in the cluster changes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from .node import Node, nodes_of
from .old_names import change_to_legacy_dict

ChangeKind = Literal[
    "joined", "suspected", "refuted", "failed", "left", "replaced", "forgotten", "address", "record", "schedule",
    "runtimes", "engines", "history", "keys", "claims", "vitals", "load", "claim-lost", "udp-broken", "udp-works",
    "transient", "ownership", "reachability", "metrics", "section",
    "name-conflict", "isolated", "connected", "conflict", "snapshot", "resync", "resumed", "bookmark", "disconnected",
]  # fmt: skip


class Change(NamedTuple):
    """One change of the cluster, with the state of the node after the change.

    `token` is the stream position after this change; pass it to `watch` as `resume`.
    `keys` and `detail` depend on `kind`.
    `at` is the change's Unix time.
    """

    kind: ChangeKind
    node_id: str = ""
    node: Node | None = None
    other: Node | None = None
    nodes: tuple[Node, ...] = ()
    keys: tuple[str, ...] = ()
    token: str = ""
    at: float = 0.0
    isolated: bool | None = None
    detail: str = ""

    # Allow `change["key"]` at run time, for programs written for shoal's first release. Type checkers still see a plain
    # tuple.
    if not TYPE_CHECKING:

        def __getitem__(self, key):  # noqa: ANN001, ANN204
            return change_to_legacy_dict(self)[key] if isinstance(key, str) else tuple.__getitem__(self, key)

        def __contains__(self, key):  # noqa: ANN001, ANN204
            return tuple.__contains__(self, key) or (isinstance(key, str) and key in change_to_legacy_dict(self))

    @property
    def record(self) -> Any:
        """An alias of `node`, kept for programs that used the embedded agent of shoal's first release."""
        return self.node

    def get(self, key: str, default: Any = None) -> Any:
        """Looks up a key like `dict.get`. Kept for programs from shoal's first release, where events were dicts."""
        return change_to_legacy_dict(self).get(key, default)

    @classmethod
    def of(cls, event: Mapping[str, Any]) -> Change:
        """Builds a `Change` from one event that the agent sent in the `watch` stream."""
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

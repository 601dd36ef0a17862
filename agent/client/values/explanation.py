"""The reasons for an answer, as values.

Clients, replicas and embedded agents return them from `explain`, and within `Found` and `Decision`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from .node import Node, nodes_of
from .old_names import KeepsOrigin
from .picture import OfPicture, Picture


class Line(NamedTuple):
    """A sentence for people, with a constant `kind` for programs."""

    kind: str
    text: str


class Excluded(NamedTuple):
    """A node that does not fit, with the reasons."""

    node: Node
    reasons: tuple[Line, ...]


class Total(NamedTuple):
    """One condition, the number of nodes that it excludes, and the names of the first few of these nodes."""

    text: str
    nodes: int
    names: tuple[str, ...]


class NearMiss(NamedTuple):
    """A node that fails only one condition."""

    node: Node
    kind: str
    text: str


@dataclass(frozen=True, slots=True, kw_only=True)
class Explanation(OfPicture, KeepsOrigin):
    """The reasons why nodes were chosen or excluded.

    The lists may be truncated, but the counts cover all nodes. The listed nodes have no labels; use `show(node)` for
    those.

    `verdict`: fits, busy (waiting can help), gone (only nodes that are down would fit), infeasible (no known node can
    ever fit) or unknown. `relax` and `hints`: suggested changes to the request. `asked`: the node given as
    `explain(node=...)`, with the reasons that apply to it. `rank`: the position of that node among the nodes that fit,
    starting at 1.
    """

    verdict: str
    lines: tuple[Line, ...]
    chosen: tuple[Node, ...]
    eligible: tuple[Node, ...]
    eligible_count: int
    excluded: tuple[Excluded, ...]
    excluded_count: int
    totals: tuple[Total, ...]
    near_misses: tuple[NearMiss, ...]
    relax: tuple[str, ...]
    hints: tuple[str, ...]
    picture: Picture = field(compare=False)
    asked: Excluded | None = None
    rank: int | None = None

    @property
    def fits(self) -> bool:
        return self.verdict == "fits"

    @classmethod
    def of(cls, plain: Mapping[str, Any], picture: Picture) -> Explanation:
        """Reads the `explanation` of an answer."""
        one = plain.get("node")
        return cls(
            verdict=plain["verdict"],
            lines=_lines(plain["lines"]),
            chosen=nodes_of(plain["chosen"]),
            eligible=nodes_of(plain["eligible"]),
            eligible_count=plain["eligible_count"],
            excluded=tuple(_excluded(row) for row in plain["excluded"]),
            excluded_count=plain["excluded_count"],
            totals=tuple(Total(row["text"], row["count"], tuple(row["names"])) for row in plain["totals"]),
            near_misses=tuple(NearMiss(Node.of(row), row["kind"], row["text"]) for row in plain["near_misses"]),
            relax=tuple(row["text"] for row in plain["relax"]),
            hints=tuple(plain["hints"]),
            picture=picture,
            asked=None if one is None else _excluded(one),
            rank=None if one is None else one.get("rank"),
        ).made_of(plain)


def _lines(rows: Sequence[Mapping[str, Any]]) -> tuple[Line, ...]:
    return tuple(Line(row.get("kind", ""), row["text"]) for row in rows)


def _excluded(row: Mapping[str, Any]) -> Excluded:
    return Excluded(Node.of(row), _lines(row["reasons"]))

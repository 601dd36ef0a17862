"""Counts which members have which key, from their reports.

`key_manager` returns the counts to `shoal keys` and the doctor.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs

from ....gossip.wire.keyring import KeyRing

EXPOSED_KEYS_HINT = (
    "other users may know the keys: run shoal keys gen --out new.key, then shoal keys rotate - < new.key"
)
"""Advice after other users could read the keys."""


@attrs.frozen(kw_only=True)
class KeyCoverage:
    """The spread of one key: how many living members have and use it, and which do not (node ids in hex).

    `gone_lacking`: dead or left members that did not have the key, and may come back. `removed`: the key was removed,
    but members that still have it accept its frames during a grace period.
    """

    id: str
    in_use: bool
    have: int
    using: int
    lacking: tuple[str, ...]
    gone_lacking: tuple[str, ...]
    removed: bool = False
    not_using: tuple[str, ...] = ()


@attrs.frozen(kw_only=True)
class RingCoverage:
    """The keys in the cluster. `members`: number of living members; `gone`: dead or left members that may come back."""

    in_use: str
    target: str
    members: int
    gone: tuple[str, ...]
    stored: bool
    keys: tuple[KeyCoverage, ...]


KeyIdsByNode = Mapping[bytes, tuple[str, ...]]
"""Node id -> the keys in its report, first the one that encrypts."""


def count_ring_coverage(
    ring: KeyRing, live: KeyIdsByNode, gone: KeyIdsByNode, *, target: str, stored: bool
) -> RingCoverage:
    """Returns the facts about this node's keys, then about the keys that only other living members have."""
    known = dict.fromkeys((*ring.ids, *(key for has in live.values() for key in has)))
    keys = tuple(
        KeyCoverage(
            id=key,
            in_use=key == ring.in_use,
            have=sum(key in has for has in live.values()),
            using=sum(has[:1] == (key,) for has in live.values()),
            lacking=_hex_ids(node for node, has in live.items() if key not in has),
            not_using=_hex_ids(node for node, has in live.items() if has[:1] != (key,)),
            gone_lacking=_hex_ids(node for node, has in gone.items() if key not in has),
        )
        for key in known
    )
    return RingCoverage(
        in_use=ring.in_use, target=target, members=len(live), gone=_hex_ids(gone), stored=stored, keys=keys
    )


def _hex_ids(nodes: Iterable[bytes]) -> tuple[str, ...]:
    return tuple(node.hex() for node in nodes)

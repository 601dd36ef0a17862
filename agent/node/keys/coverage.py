"""Counts which members have installed each encryption key, from the key ids that the members gossip.

`KeyManager` returns the counts to the commands `shoal keys` and `shoal doctor`.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs

from ....gossip.wire.keyring import KeyRing

EXPOSED_KEYS_HINT = (
    "other users may know the keys: run shoal keys gen --out new.key, then shoal keys rotate - < new.key"
)
"""The advice to print when other local users were able to read the stored encryption keys."""


@attrs.frozen(kw_only=True)
class KeyCoverage:
    """Says how many living members have and use one encryption key, and which members do not.

    `have` counts the members that can decrypt with the key, and `using` counts the members that encrypt with it.
    `lacking` and `not_using` list the other living members, by node id in hex.

    `gone_lacking` lists the nodes that died or left without the key, and may come back.

    `removed` is True if the key was removed. Members that still have a removed key accept it during a grace period.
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
    """Lists the cluster's encryption keys, and says which members have each key.

    `in_use` is the id of the key with which this node encrypts. `target` is the id of the new key of a running
    rotation. `members` is the number of living members. `gone` lists the nodes that died or left, and may come back.
    `stored` is True if this node has a state directory for its keys.
    """

    in_use: str
    target: str
    members: int
    gone: tuple[str, ...]
    stored: bool
    keys: tuple[KeyCoverage, ...]


KeyIdsByNode = Mapping[bytes, tuple[str, ...]]
"""Maps a node id to the ids of that node's encryption keys. The node encrypts with the first key."""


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
            lacking=_node_ids_to_hex(node for node, has in live.items() if key not in has),
            not_using=_node_ids_to_hex(node for node, has in live.items() if has[:1] != (key,)),
            gone_lacking=_node_ids_to_hex(node for node, has in gone.items() if key not in has),
        )
        for key in known
    )
    return RingCoverage(
        in_use=ring.in_use, target=target, members=len(live), gone=_node_ids_to_hex(gone), stored=stored, keys=keys
    )


def _node_ids_to_hex(nodes: Iterable[bytes]) -> tuple[str, ...]:
    return tuple(node.hex() for node in nodes)

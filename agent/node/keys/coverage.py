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
class KeyInstallationStatus:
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
class ClusterKeyStatus:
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
    keys: tuple[KeyInstallationStatus, ...]


KeyIdsByNode = Mapping[bytes, tuple[str, ...]]
"""Maps a node id to the ids of that node's encryption keys. The node encrypts with the first key."""


def count_nodes_per_key(
    ring: KeyRing, live: KeyIdsByNode, gone: KeyIdsByNode, *, target: str, stored: bool
) -> ClusterKeyStatus:
    """Counts, for each encryption key, which nodes have the key and which nodes encrypt with it.

    `live` and `gone` map the living and the absent nodes to their key ids. Each node encrypts with its first key. The
    result lists this node's keys (`ring`) first, and then the keys that only other living members have.
    """
    ids_on_living_nodes = (key_id for key_ids in live.values() for key_id in key_ids)
    all_key_ids = dict.fromkeys((*ring.ids, *ids_on_living_nodes))
    keys = tuple(
        KeyInstallationStatus(
            id=key_id,
            in_use=key_id == ring.in_use,
            have=sum(key_id in key_ids for key_ids in live.values()),
            using=sum(key_ids[:1] == (key_id,) for key_ids in live.values()),
            lacking=_node_ids_to_hex(node for node, key_ids in live.items() if key_id not in key_ids),
            not_using=_node_ids_to_hex(node for node, key_ids in live.items() if key_ids[:1] != (key_id,)),
            gone_lacking=_node_ids_to_hex(node for node, key_ids in gone.items() if key_id not in key_ids),
        )
        for key_id in all_key_ids
    )
    return ClusterKeyStatus(
        in_use=ring.in_use, target=target, members=len(live), gone=_node_ids_to_hex(gone), stored=stored, keys=keys
    )


def _node_ids_to_hex(nodes: Iterable[bytes]) -> tuple[str, ...]:
    return tuple(node.hex() for node in nodes)

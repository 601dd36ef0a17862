"""Stores the gossip encryption keys in the state directory, where only the agent's user can read them.

`key_manager` loads and saves the keys. `authority` explains the terms key document, proof and rank.
"""

from __future__ import annotations

from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from typing import Any

import attrs

from ....capabilities.values.errors import ValueRefused
from ....gossip.values.errors import KeyRefused
from ....gossip.wire.keyring import KeyRing, key_id, parse_key
from ...errors import StateUnusable
from ...log import Log
from ..state.directory import StateDirectory, load_and_decode_state
from .configured_keys import KEYS_FILE
from .coverage import EXPOSED_KEYS_HINT
from .document import KeyDocument

log: Log = Log("shoal.agent")

# Maximum number of removed keys that a node remembers, so that the state file stays small. With one rotation a week,
# this covers more than a year. A key that has been forgotten can be installed again.
MAX_REMEMBERED_KEYS = 64


@attrs.frozen(kw_only=True)
class StoredKeys:
    """The encryption key state that a node keeps on disk.

    `document` is the cluster's key list that the node has adopted. `own` holds the keys that an operator installed on
    this node only. `file` holds the ids of the keys that were in the key file when the state was saved.
    """

    document: KeyDocument = attrs.field(factory=KeyDocument)
    own: tuple[bytes, ...] = attrs.field(default=(), repr=False)
    file: tuple[str, ...] = ()
    ranks: Mapping[str, int] = attrs.field(factory=dict[str, int])
    """How far this node trusts each key, by key id. A higher number means more trust, and the default is 0."""
    authority: int = 0
    """How far this node trusts the key that signed the cluster's current key list. A higher number means more trust."""
    removed: tuple[str, ...] = ()
    """The ids of removed keys, oldest first. Gossip cannot bring these keys back."""

    def trust_rank_of_key(self, id_of_key: str) -> int:
        return self.ranks.get(id_of_key, 0)

    def is_key_removed_cluster_wide(self, id_of_key: str) -> bool:
        """Returns True if the key is marked as removed both on this node and in the cluster's current key list.

        This node's own mark is not enough, because this node may have applied a removal that reached no other node.
        """
        return id_of_key in self.removed and id_of_key in self.document.removed

    def rank_above_all_keys(self) -> int:
        """Returns a trust level (rank) that is higher than the rank of every known key."""
        return 1 + max((self.authority, *self.ranks.values()))

    def to_plain(self) -> dict[str, Any]:
        """Returns this node's encryption key state as a dict, for the JSON file in the state directory.

        Secret keys are encoded in base64, and other bytes in hex.
        """
        document = self.document
        return {
            # These entries hold the cluster's gossiped key list. "carried" has the secret keys that were sent with the
            # list, and "target" is the id of the new key of a running rotation.
            "epoch": document.epoch,
            "issuer": document.issuer.hex(),
            "ids": list(document.ids),
            "carried": [b64encode(key).decode() for key in document.carried],
            "removed": list(document.removed),
            "target": document.target,
            # These entries hold the keys that were installed on this node by hand, and the ids in its key file.
            "own": [b64encode(key).decode() for key in self.own],
            "file": list(self.file),
            # These entries authenticate the key list: the signing key's id, its MAC, and the MACs of further keys.
            "prover": document.prover,
            "proof": document.proof.hex(),
            "more_proofs": [[key, code.hex()] for key, code in document.more_proofs],
            # These entries say how far this node trusts each key, and how far it trusts the list's signing key.
            "ranks": dict(self.ranks),
            "authority": self.authority,
            # This entry has the ids of the keys whose removal this node has accepted.
            "gone": list(self.removed),
        }

    def save(self, state: StateDirectory | None) -> None:
        """Writes the keys to the state directory, if there is one. Raises StateUnusable if the write fails."""
        if state is not None:
            state.save(KEYS_FILE, self.to_plain())

    def save_or_queue(self, state: StateDirectory | None) -> None:
        """Writes the keys to disk, or queues the write for a retry if it fails.

        A failure is not raised, so that a full disk cannot cut a node off from the cluster's new key.
        """
        try:
            self.save(state)
        except StateUnusable as error:
            log.warning("keys.not_stored", error=error.message)
            if state is not None:
                state.queue_for_retry(KEYS_FILE, self.to_plain())

    @classmethod
    def from_plain(cls, value: Mapping[str, Any]) -> StoredKeys:
        """Parses the key state from the JSON form that `to_plain` returns.

        Raises ValueError, KeyError, TypeError, KeyRefused or ValueRefused if the value is invalid.
        """
        document = _parse_stored_document(value) if value["epoch"] else KeyDocument()
        ranks = {str(id_): int(rank) for id_, rank in dict(value.get("ranks", {})).items()}
        # Read the ids of the keys whose removal this node has accepted ("gone"). Old files lack that entry. For them,
        # use the removals in the cluster's key list, although this node may have rejected some of those.
        removed_ids = map(str, value.get("gone", document.removed))
        return cls(
            document=document,
            own=tuple(parse_key(key) for key in value["own"]),
            file=tuple(str(id_) for id_ in value["file"]),
            ranks=ranks,
            authority=int(value.get("authority", 0)),
            removed=tuple(dict.fromkeys(removed_ids))[-MAX_REMEMBERED_KEYS:],
        )


def _parse_stored_document(value: Mapping[str, Any]) -> KeyDocument:
    """Converts the cluster's key list from its JSON form on disk to its gossip form, and validates it."""
    ids = [bytes.fromhex(id_) for id_ in value["ids"]]
    removed = [bytes.fromhex(id_) for id_ in value["removed"]]
    carried = [b64decode(key) for key in value["carried"]]
    issuer = bytes.fromhex(value["issuer"])
    prover = bytes.fromhex(value.get("prover", ""))
    proof = bytes.fromhex(value.get("proof", ""))
    more_proofs = [[*map(bytes.fromhex, pair)] for pair in value.get("more_proofs", ())]
    target = bytes.fromhex(value["target"])
    at_once = False
    return KeyDocument.from_plain(
        [value["epoch"], issuer, ids, carried, removed, target, prover, proof, at_once, more_proofs]
    )


def load_stored_keys(state: StateDirectory | None) -> StoredKeys | None:
    """Returns the key state from the state directory, or None if none is stored.

    An invalid file is moved aside, and also gives None. The agent then uses the configured key file.
    """

    def parse_without_leaking_keys(value: Any) -> StoredKeys:
        try:
            return StoredKeys.from_plain(value)
        except (ValueError, KeyRefused, ValueRefused) as error:
            # Report only the error's type, because its message could quote a secret key and would be logged.
            raise ValueError(f"invalid keys ({type(error).__name__})") from None

    return load_and_decode_state(state, KEYS_FILE, parse_without_leaking_keys)


def warn_if_keys_exposed(state: StateDirectory | None, ring: KeyRing) -> tuple[str, ...]:
    """Logs a warning if other local users could read the stored keys.

    Returns the ids of all keys in `ring` in that case, and otherwise an empty tuple.
    """
    if state is None or KEYS_FILE not in state.exposed_names:
        return ()
    log.warning("keys.exposed", file=str(state.file_path(KEYS_FILE)), keys=", ".join(ring.ids), hint=EXPOSED_KEYS_HINT)
    return ring.ids


def load_initial_keys(file_ring: KeyRing, state: StateDirectory | None) -> tuple[StoredKeys, KeyRing]:
    """Returns the key state and the key ring with which a node starts.

    Combines the keys of the configured key file with the keys in the state directory. The stored keys take priority,
    unless an operator has changed the key file since the last start.
    """
    stored = load_stored_keys(state)
    if stored is None:
        initial_state = StoredKeys(file=file_ring.ids)
        initial_state.save_or_queue(state)
        return initial_state, file_ring

    # After a key rotation, operators often copy the new key into the key file. Do not treat that as a change of the
    # file.
    if _key_file_matches_last_rotation(file_ring, stored):
        stored = attrs.evolve(stored, file=file_ring.ids)
        stored.save_or_queue(state)
    if stored.file == file_ring.ids:
        return stored, stored.document.build_key_ring(file_ring, (*file_ring.keys, *stored.own), stored.removed)

    # The key file has changed. Encrypt with its first key, and keep the stored keys for decryption.
    log.warning("keys.file_changed", keys=", ".join(file_ring.ids))
    stored_ring = stored.document.build_key_ring(file_ring, stored.own, stored.removed)
    ring = ring_with_extra_keys(file_ring, stored_ring.keys)
    new_state = _state_after_key_file_change(file_ring, stored)
    new_state.save_or_queue(state)
    return new_state, ring


def _state_after_key_file_change(file_ring: KeyRing, stored: StoredKeys) -> StoredKeys:
    """Returns a fresh key state in which the key file's new keys are trusted above all earlier keys."""
    old_ranks = {**dict.fromkeys(stored.file, 0), **stored.ranks}
    # Trust the keys that are new in the key file above all others. Do not promote a key that was known before, because
    # it may have leaked. The exception is a file with just one key, which is always promoted.
    promoted_ids = (id_ for id_ in file_ring.ids if id_ not in old_ranks or len(file_ring.ids) == 1)
    ranks = {**old_ranks, **dict.fromkeys(promoted_ids, stored.rank_above_all_keys())}
    removed_ids = tuple(id_ for id_ in stored.removed if id_ not in file_ring.ids)
    return StoredKeys(file=file_ring.ids, ranks=ranks, removed=removed_ids)


def _key_file_matches_last_rotation(file_ring: KeyRing, stored: StoredKeys) -> bool:
    """Returns True if the key file has gained exactly one key, and that key came from the latest key rotation."""
    new_keys = [key for key in file_ring.keys if key_id(key) not in stored.file]
    if len(new_keys) != 1:
        return False
    new_key = new_keys[0]
    document = stored.document
    has_id_of_latest_key = key_id(new_key) in (*document.ids[:1], document.target)
    return has_id_of_latest_key and new_key in (*document.carried, *stored.own)


def ring_with_extra_keys(ring: KeyRing, extra_keys: Iterable[bytes]) -> KeyRing:
    """Returns the key ring with the extra keys added for decryption, as many as fit."""
    for key in extra_keys:
        try:
            ring = ring.install(key)
        except KeyRefused:
            break
    return ring

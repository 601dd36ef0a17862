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
from ..state.directory import StateDirectory, load_checked
from .configured_keys import KEYS_FILE
from .coverage import EXPOSED_KEYS_HINT
from .document import KeyDocument

log: Log = Log("shoal.agent")

# Maximum number of removed keys that a node remembers, so that the state file stays small. With one rotation a week,
# this covers more than a year. A key that has been forgotten can be installed again.
MAX_REMEMBERED = 64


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
    """The trust level (rank) of each key that this node has received, by key id. Any other key has rank 0."""
    authority: int = 0
    """The trust level (rank) of the key that authenticated the cluster's current key list."""
    removed: tuple[str, ...] = ()
    """The ids of removed keys, oldest first. Gossip cannot bring these keys back."""

    def rank(self, key: str) -> int:
        return self.ranks.get(key, 0)

    def is_removed_for_all(self, key: str) -> bool:
        """Returns True if both this node and the cluster's current key list mark the key as removed.

        This node's own mark is not enough, because it may come from an earlier list that reached no other node.
        """
        return key in self.removed and key in self.document.removed

    def next_higher_rank(self) -> int:
        """Returns a trust level (rank) that is higher than the rank of every known key."""
        return 1 + max((self.authority, *self.ranks.values()))

    def to_plain(self) -> dict[str, Any]:
        """Returns the key state as a dict for JSON, with secret keys in base64 and other bytes in hex."""
        document = self.document
        return {
            "epoch": document.epoch,
            "issuer": document.issuer.hex(),
            "ids": list(document.ids),
            "carried": [b64encode(key).decode() for key in document.carried],
            "removed": list(document.removed),
            "target": document.target,
            "own": [b64encode(key).decode() for key in self.own],
            "file": list(self.file),
            "prover": document.prover,
            "proof": document.proof.hex(),
            "more_proofs": [[key, code.hex()] for key, code in document.more_proofs],
            "ranks": dict(self.ranks),
            "authority": self.authority,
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
        """Parses the stored keys. Raises ValueError, KeyError, TypeError, KeyRefused or ValueRefused if invalid."""
        document = KeyDocument()
        if value["epoch"]:
            ids, removed = ([bytes.fromhex(i) for i in value[name]] for name in ("ids", "removed"))
            carried = [b64decode(key) for key in value["carried"]]
            fields: list[object] = [value["epoch"], bytes.fromhex(value["issuer"]), ids, carried, removed]
            proof = [bytes.fromhex(value.get(name, "")) for name in ("prover", "proof")]
            more = [[*map(bytes.fromhex, pair)] for pair in value.get("more_proofs", ())]
            document = KeyDocument.from_plain([*fields, bytes.fromhex(value["target"]), *proof, False, more])
        ranks = {str(key): int(rank) for key, rank in dict(value.get("ranks", {})).items()}
        # The document may list keys that it had no right to remove. Its list is used only for old files without "gone".
        removed = map(str, value.get("gone", document.removed))
        own = tuple(parse_key(key) for key in value["own"])
        return cls(
            document=document,
            own=own,
            file=tuple(str(i) for i in value["file"]),
            ranks=ranks,
            authority=int(value.get("authority", 0)),
            removed=tuple(dict.fromkeys(removed))[-MAX_REMEMBERED:],
        )


def load_stored_keys(state: StateDirectory | None) -> StoredKeys | None:
    """Returns the key state from the state directory, or None if none is stored.

    An invalid file is moved aside, and also gives None. The agent then uses the configured key file.
    """

    def decode(value: Any) -> StoredKeys:
        try:
            return StoredKeys.from_plain(value)
        except (ValueError, KeyRefused, ValueRefused) as error:
            # Report only the error's type, because its message could quote a secret key and would be logged.
            raise ValueError(f"invalid keys ({type(error).__name__})") from None

    return load_checked(state, KEYS_FILE, decode)


def warn_if_exposed(state: StateDirectory | None, ring: KeyRing) -> tuple[str, ...]:
    """Logs a warning if other local users could read the stored keys.

    Returns the ids of all keys in `ring` in that case, and otherwise an empty tuple.
    """
    if state is None or KEYS_FILE not in state.exposed_names:
        return ()
    log.warning("keys.exposed", file=str(state.file_path(KEYS_FILE)), keys=", ".join(ring.ids), hint=EXPOSED_KEYS_HINT)
    return ring.ids


def load_initial_keys(file: KeyRing, state: StateDirectory | None) -> tuple[StoredKeys, KeyRing]:
    """Returns the state and the ring with which a node starts. New keys in the file outrank all stored keys."""
    stored = load_stored_keys(state)
    if stored is not None and _key_file_matches_last_rotation(file, stored):
        stored = attrs.evolve(stored, file=file.ids)
        stored.save_or_queue(state)
    if stored is not None and stored.file == file.ids:
        return stored, stored.document.build_ring(file, (*file.keys, *stored.own), stored.removed)
    fresh, ring = StoredKeys(file=file.ids), file
    if stored is not None:
        log.warning("keys.file_changed", keys=", ".join(file.ids))
        ring = ring_with_extra_keys(file, stored.document.build_ring(file, stored.own, stored.removed).keys)
        # An old key that stays in the file beside another one keeps its rank, because it may be the one that leaked.
        known = {**dict.fromkeys(stored.file, 0), **stored.ranks}
        brought = (key for key in file.ids if key not in known or len(file.ids) == 1)
        ranks = {**known, **dict.fromkeys(brought, stored.next_higher_rank())}
        fresh = attrs.evolve(fresh, ranks=ranks, removed=tuple(key for key in stored.removed if key not in file.ids))
    fresh.save_or_queue(state)
    return fresh, ring


def _key_file_matches_last_rotation(file: KeyRing, stored: StoredKeys) -> bool:
    """Returns True if the only new key in the file is that of the last rotation. Operators copy it there."""
    new, document = [key for key in file.keys if key_id(key) not in stored.file], stored.document
    is_latest = len(new) == 1 and key_id(new[0]) in (*document.ids[:1], document.target)
    return is_latest and new[0] in (*document.carried, *stored.own)


def ring_with_extra_keys(ring: KeyRing, extra_keys: Iterable[bytes]) -> KeyRing:
    """Returns the key ring with the extra keys added for decryption, as many as fit."""
    for key in extra_keys:
        try:
            ring = ring.install(key)
        except KeyRefused:
            break
    return ring

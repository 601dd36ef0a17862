"""The key ring in the state directory, readable only by the agent's user.

`key_manager` loads and saves it; `authority` reads its ranks.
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

# Limit of removed keys that a node remembers, so that the file stays small. With one rotation a week it lasts more than
# a year. A key that is forgotten can be installed again.
MAX_REMEMBERED = 64


@attrs.frozen(kw_only=True)
class StoredKeys:
    """The key state that is kept on disk. `file`: ids of the keys that the key file had when the state was saved."""

    document: KeyDocument = attrs.field(factory=KeyDocument)
    own: tuple[bytes, ...] = attrs.field(default=(), repr=False)
    file: tuple[str, ...] = ()
    ranks: Mapping[str, int] = attrs.field(factory=dict[str, int])
    """Rank of each key that this node was given; 0 for other keys. See `authority`."""
    authority: int = 0
    """Rank of the key that proved `document`."""
    removed: tuple[str, ...] = ()
    """Ids of removed keys, the latest last. They never come back."""

    def rank(self, key: str) -> int:
        return self.ranks.get(key, 0)

    def is_removed_for_all(self, key: str) -> bool:
        """Returns True if the current document removes the key. An earlier document may have reached only this node."""
        return key in self.removed and key in self.document.removed

    def next_higher_rank(self) -> int:
        """Returns a rank above those of all keys so far."""
        return 1 + max((self.authority, *self.ranks.values()))

    def to_plain(self) -> dict[str, Any]:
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
        """Stores the keys, if there is a state directory. Raises StateUnusable."""
        if state is not None:
            state.save(KEYS_FILE, self.to_plain())

    def save_or_queue(self, state: StateDirectory | None) -> None:
        """Stores the keys now, or queues the write for a retry, so that a full disk does not isolate a node."""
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
    """Returns the stored state. An invalid file is set aside, and the key file is used."""

    def decode(value: Any) -> StoredKeys:
        try:
            return StoredKeys.from_plain(value)
        except (ValueError, KeyRefused, ValueRefused) as error:
            # The reason goes to the log, and these errors could quote a key.
            raise ValueError(f"invalid keys ({type(error).__name__})") from None

    return load_checked(state, KEYS_FILE, decode)


def warn_if_exposed(state: StateDirectory | None, ring: KeyRing) -> tuple[str, ...]:
    """Logs a warning and returns the ring's key ids if other users could read the stored keys. Otherwise returns ()."""
    if state is None or KEYS_FILE not in state.exposed_names:
        return ()
    log.warning("keys.exposed", file=str(state.file_path(KEYS_FILE)), keys=", ".join(ring.ids), hint=EXPOSED_KEYS_HINT)
    return ring.ids


def load_initial_keys(file: KeyRing, state: StateDirectory | None) -> tuple[StoredKeys, KeyRing]:
    """Returns the state and the ring with which a node starts. New keys in the file outrank all stored keys."""
    stored = load_stored_keys(state)
    if stored is not None and _file_matches_last_rotation(file, stored):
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


def _file_matches_last_rotation(file: KeyRing, stored: StoredKeys) -> bool:
    """Returns True if the only new key in the file is that of the last rotation. Operators copy it there."""
    new, document = [key for key in file.keys if key_id(key) not in stored.file], stored.document
    is_latest = len(new) == 1 and key_id(new[0]) in (*document.ids[:1], document.target)
    return is_latest and new[0] in (*document.carried, *stored.own)


def ring_with_extra_keys(ring: KeyRing, others: Iterable[bytes]) -> KeyRing:
    """Returns the ring with additional keys, up to its limit."""
    for key in others:
        try:
            ring = ring.install(key)
        except KeyRefused:
            break
    return ring

"""Key documents and reports, as values: the key ring that all nodes should have, and the keys that one node has.

Every node with keys publishes a **report**: the ids of its keys, first the one that encrypts. A ring changed at run
time is a **document**, which one node adds to its report. The document with the later epoch wins; for equal epochs, the
greater digest wins.

Used only inside `keys`.
"""

from __future__ import annotations

from collections.abc import Collection
from hashlib import blake2b

import attrs

from ....capabilities.values.checks import Check, bytes_of, integer, list_of, or_null, row_of
from ....capabilities.values.errors import ValueRefused
from ....gossip.wire.keyring import KEY_BYTES, MAX_KEYS, KeyRing, key_id
from ..sections import decode_msgpack, encode_msgpack

# Limit of removed keys in a document, so that it does not grow with each rotation. A node that missed more removals may
# bring a key back.
MAX_REMOVED = 16
EPOCH_LIMIT = 1 << 32
_FORMAT = 1
_ID_BYTES = 4
_DIGEST_BYTES = 8
PROOF_BYTES = 16
_NODE_BYTES = 16

DocumentOrder = tuple[int, bytes]
"""Epoch and digest, which order the documents."""


@attrs.frozen(kw_only=True)
class KeyDocument:
    """The key ring that all nodes should have. `ids`: its keys, first the one that encrypts.

    `carried`: the keys that are sent with it. The others must be installed on each node. `target`: the key to which a
    running rotation leads.
    """

    epoch: int = 0
    issuer: bytes = bytes(_NODE_BYTES)
    ids: tuple[str, ...] = ()
    carried: tuple[bytes, ...] = attrs.field(default=(), repr=False)
    removed: tuple[str, ...] = ()
    target: str = ""
    prover: str = ""
    proof: bytes = b""
    """MAC of `signed_bytes()`, made with the key whose id is `prover` (see `authority`). Older agents send no proof."""
    at_once: bool = False
    """Removed keys are refused at once, without a grace period. Not part of the digest."""
    more_proofs: tuple[tuple[str, bytes], ...] = ()
    """Further proofs as (key id, MAC), for nodes that lack the key `prover`. Older agents ignore them."""

    @property
    def order(self) -> DocumentOrder:
        return (
            (self.epoch, blake2b(self.signed_bytes(), digest_size=_DIGEST_BYTES).digest()) if self.epoch else (0, b"")
        )

    def signed_bytes(self) -> bytes:
        """Returns the encoded fields that the digest and the proofs cover."""
        return encode_msgpack(self.signed_fields())

    def signed_fields(self) -> list[object]:
        ids, removed = [bytes.fromhex(i) for i in self.ids], [bytes.fromhex(i) for i in self.removed]
        return [self.epoch, self.issuer, ids, list(self.carried), removed, bytes.fromhex(self.target)]

    @classmethod
    def from_plain(cls, value: object, path: str = "keys.document") -> KeyDocument:
        """Parses a document. Raises ValueRefused, which names the field."""
        document = cls(**_DOCUMENT(value, path))
        if not document.ids or len(set(document.ids)) != len(document.ids):
            raise ValueRefused(f"{path}.ids", "at least one key id, without duplicates", document.ids)
        # `prover` and `proof` are useless without each other.
        return document if document.prover and document.proof else attrs.evolve(document, prover="", proof=b"")

    def to_plain(self) -> list[object]:
        """Returns the document with its proof, as it is sent and stored."""
        more = [[bytes.fromhex(key), code] for key, code in self.more_proofs]
        return [*self.signed_fields(), bytes.fromhex(self.prover), self.proof, self.at_once, more]

    def build_ring(self, known: KeyRing, own: tuple[bytes, ...], removed: Collection[str]) -> KeyRing:
        """Returns the key ring of a node: the document's keys that it has, and its `own`, without those `removed`.

        `known`: the keys that the node has. Missing keys are left out, which its report then shows.

        Above `MAX_KEYS`, the key in use and the latest keys of `own` are kept. Otherwise an attacker with a leaked key
        could fill the ring, and no operator could bring a new key.
        """
        # An attacker can find another key with the same 32 bits of id. So a sent key never replaces a key of this node.
        by_id = {key_id(key): key for key in (*self.carried, *known.keys, *own)}
        reported, mine = (
            [i for i in ids if i in by_id and i not in removed] for ids in (self.ids, [*map(key_id, own)])
        )
        wanted = [*dict.fromkeys((*reported, *mine))]
        preferred = [*dict.fromkeys((*wanted[:1], *reversed(mine), *reported))][:MAX_KEYS]
        return KeyRing(tuple(by_id[i] for i in wanted if i in preferred)) if wanted else known


@attrs.frozen(kw_only=True)
class KeyReport:
    """Key report of a node: its key ids, the encrypting key first, and the epoch and digest of its key document."""

    order: DocumentOrder = (0, b"")
    ids: tuple[str, ...] = ()
    document: KeyDocument | None = None

    def encode(self) -> bytes:
        document = None if self.document is None else self.document.to_plain()
        return encode_msgpack([_FORMAT, *self.order, [bytes.fromhex(i) for i in self.ids], document])

    @classmethod
    def decode(cls, data: bytes) -> KeyReport:
        """Parses a report. Raises PayloadError, which names the field."""
        fields = decode_msgpack(_REPORT, data, "keys")
        return cls(order=(fields["epoch"], fields["digest"]), ids=fields["ids"], document=fields["document"])


_ID_DATA = bytes_of(_ID_BYTES)
_ID = Check(lambda value, path: _ID_DATA(value, path).hex())
_PROOF = row_of({"key": _ID, "code": bytes_of(PROOF_BYTES)})


def _or_empty(check: Check, empty: object) -> Check:
    return Check(lambda value, path: check(value, path) if value else empty)


_DOCUMENT = row_of(
    {
        "epoch": integer(1, EPOCH_LIMIT - 1),
        "issuer": bytes_of(_NODE_BYTES),
        "ids": list_of(_ID, max_items=MAX_KEYS),
        "carried": list_of(bytes_of(KEY_BYTES), max_items=MAX_KEYS),
        "removed": list_of(_ID, max_items=MAX_REMOVED),
        "target": _or_empty(_ID, ""),
        "prover": _or_empty(_ID, ""),
        "proof": _or_empty(bytes_of(PROOF_BYTES), b""),
        "at_once": Check(lambda value, _path: value is True),
        "more_proofs": list_of(Check(lambda value, path: (*_PROOF(value, path).values(),)), max_items=MAX_KEYS),
    },
    required=6,
)
_REPORT = row_of(
    {
        "format": integer(_FORMAT, _FORMAT),
        "epoch": integer(0, EPOCH_LIMIT - 1),
        "digest": _or_empty(bytes_of(_DIGEST_BYTES), b""),
        "ids": list_of(_ID, max_items=MAX_KEYS),
        "document": or_null(Check(KeyDocument.from_plain)),
    }
)

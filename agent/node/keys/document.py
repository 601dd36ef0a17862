"""Defines the two gossip messages that manage encryption keys: key reports and key documents.

A **key report** lists the ids of the keys that one node has, starting with the key that the node encrypts with. Every
node that has keys publishes a report.

A **key document**, which comments also call the cluster's *key list*, names the keys that all nodes should have. It is
created when an operator changes the keys at run time, and one node attaches it to its report. The document with the
later epoch (version number) wins. If the epochs are equal, the greater digest wins.

Only the package `keys` uses this module.
"""

from __future__ import annotations

from collections.abc import Collection
from hashlib import blake2b

import attrs

from ....capabilities.values.checks import Check, bytes_of, integer, list_of, or_null, row_of
from ....capabilities.values.errors import ValueRefused
from ....gossip.wire.keyring import KEY_BYTES, MAX_KEYS, KeyRing, key_id
from ..sections import decode_msgpack, encode_msgpack

# The maximum number of removed keys that the gossiped key list names, so that the list does not grow with each
# rotation. If a node misses more removals than this while it is down, it may bring the oldest removed key back.
MAX_REMOVED_KEYS = 16
EPOCH_LIMIT = 1 << 32
_REPORT_FORMAT_VERSION = 1
_KEY_ID_BYTES = 4
_DIGEST_BYTES = 8
PROOF_BYTES = 16
_NODE_ID_BYTES = 16

DocumentVersion = tuple[int, bytes]
"""The version of a gossiped key list, as (epoch, digest). The digest breaks ties between equal epochs."""


@attrs.frozen(kw_only=True)
class KeyDocument:
    """A gossiped, versioned list of the encryption keys that all nodes should have.

    `epoch` is the version number, and `issuer` is the id of the node that made the change. `ids` names the keys,
    starting with the key to encrypt with. `carried` holds the secret keys that are sent along; any other key must be
    installed on each node. `target` is the id of the new key of a running rotation.
    """

    epoch: int = 0
    issuer: bytes = bytes(_NODE_ID_BYTES)
    ids: tuple[str, ...] = ()
    carried: tuple[bytes, ...] = attrs.field(default=(), repr=False)
    removed: tuple[str, ...] = ()
    target: str = ""
    prover: str = ""
    proof: bytes = b""
    """A MAC that authenticates the document, made with the key whose id is `prover`. Older agents send no MAC."""
    at_once: bool = False
    """A flag that makes nodes reject a removed key immediately, without the usual grace period.

    The message's hash and MACs do not cover this flag.
    """
    more_proofs: tuple[tuple[str, bytes], ...] = ()
    """Further (key id, MAC) pairs, so that a node which lacks the main signing key can still verify this message.

    Older agents ignore them.
    """

    @property
    def order(self) -> DocumentVersion:
        """The version of this key list as (epoch, digest), for deciding which of two lists is newer."""
        if not self.epoch:
            return (0, b"")
        digest = blake2b(self.signed_bytes(), digest_size=_DIGEST_BYTES).digest()
        return (self.epoch, digest)

    def signed_bytes(self) -> bytes:
        """Returns the bytes over which the document's digest and MACs are computed."""
        return encode_msgpack(self.signed_fields())

    def signed_fields(self) -> list[object]:
        ids = [bytes.fromhex(id_) for id_ in self.ids]
        removed = [bytes.fromhex(id_) for id_ in self.removed]
        return [self.epoch, self.issuer, ids, list(self.carried), removed, bytes.fromhex(self.target)]

    @classmethod
    def from_plain(cls, value: object, path: str = "keys.document") -> KeyDocument:
        """Parses a document from a decoded list. Raises ValueRefused with the name of the invalid field."""
        document = cls(**_DOCUMENT_CHECK(value, path))
        if not document.ids or len(set(document.ids)) != len(document.ids):
            raise ValueRefused(f"{path}.ids", "at least one key id, without duplicates", document.ids)
        # A MAC (`proof`) is useless without the id of its key (`prover`), and vice versa. Keep both or neither.
        return document if document.prover and document.proof else attrs.evolve(document, prover="", proof=b"")

    def to_plain(self) -> list[object]:
        """Returns the document, including its MACs, as a list of plain values for serialization."""
        more_proofs = [[bytes.fromhex(key), mac] for key, mac in self.more_proofs]
        return [*self.signed_fields(), bytes.fromhex(self.prover), self.proof, self.at_once, more_proofs]

    def build_key_ring(
        self, current_ring: KeyRing, local_keys: tuple[bytes, ...], removed_ids: Collection[str]
    ) -> KeyRing:
        """Returns the keys that a node should have after adopting this list: the listed keys plus its `local_keys`.

        The keys in `removed_ids` are left out. So is a listed key whose secret the node does not know. If no key
        remains, `current_ring` is returned.
        """
        # Key ids have only 32 bits, so an attacker can send a crafted key with the id of a real key. Put this node's
        # own keys last, so that they win for a duplicate id.
        keys_by_id = {key_id(key): key for key in (*self.carried, *current_ring.keys, *local_keys)}
        listed_ids = [id_ for id_ in self.ids if id_ in keys_by_id and id_ not in removed_ids]
        local_ids = [id_ for id_ in map(key_id, local_keys) if id_ not in removed_ids]
        candidate_ids = [*dict.fromkeys((*listed_ids, *local_ids))]
        if not candidate_ids:
            return current_ring

        # A key ring holds at most `MAX_KEYS` keys. If there are more, keep the encryption key, then the newest locally
        # installed keys, and then the gossiped keys. Otherwise an attacker could fill the ring through gossip, and
        # leave no room for an operator's new key.
        ids_by_priority = [*dict.fromkeys((candidate_ids[0], *reversed(local_ids), *listed_ids))]
        kept_ids = ids_by_priority[:MAX_KEYS]
        return KeyRing(tuple(keys_by_id[id_] for id_ in candidate_ids if id_ in kept_ids))


@attrs.frozen(kw_only=True)
class KeyReport:
    """The message in which a node gossips which encryption keys it has.

    `ids` names the keys, starting with the key that the node encrypts with. `order` is the version of the cluster's key
    list that the node has adopted. `document` is that list itself, if this node is the one that distributes it.
    """

    order: DocumentVersion = (0, b"")
    ids: tuple[str, ...] = ()
    document: KeyDocument | None = None

    def encode(self) -> bytes:
        document = None if self.document is None else self.document.to_plain()
        return encode_msgpack([_REPORT_FORMAT_VERSION, *self.order, [bytes.fromhex(i) for i in self.ids], document])

    @classmethod
    def decode(cls, data: bytes) -> KeyReport:
        """Parses a gossiped key report. Raises PayloadError with the name of the invalid field."""
        fields = decode_msgpack(_REPORT_CHECK, data, "keys")
        return cls(order=(fields["epoch"], fields["digest"]), ids=fields["ids"], document=fields["document"])


_RAW_KEY_ID_CHECK = bytes_of(_KEY_ID_BYTES)
_KEY_ID_CHECK = Check(lambda value, path: _RAW_KEY_ID_CHECK(value, path).hex())
_PROOF_CHECK = row_of({"key": _KEY_ID_CHECK, "code": bytes_of(PROOF_BYTES)})


def _allow_empty_value(check: Check, empty_value: object) -> Check:
    return Check(lambda value, path: check(value, path) if value else empty_value)


_DOCUMENT_CHECK = row_of(
    {
        "epoch": integer(1, EPOCH_LIMIT - 1),
        "issuer": bytes_of(_NODE_ID_BYTES),
        "ids": list_of(_KEY_ID_CHECK, max_items=MAX_KEYS),
        "carried": list_of(bytes_of(KEY_BYTES), max_items=MAX_KEYS),
        "removed": list_of(_KEY_ID_CHECK, max_items=MAX_REMOVED_KEYS),
        "target": _allow_empty_value(_KEY_ID_CHECK, ""),
        "prover": _allow_empty_value(_KEY_ID_CHECK, ""),
        "proof": _allow_empty_value(bytes_of(PROOF_BYTES), b""),
        "at_once": Check(lambda value, _path: value is True),
        "more_proofs": list_of(Check(lambda value, path: (*_PROOF_CHECK(value, path).values(),)), max_items=MAX_KEYS),
    },
    required=6,
)
_REPORT_CHECK = row_of(
    {
        "format": integer(_REPORT_FORMAT_VERSION, _REPORT_FORMAT_VERSION),
        "epoch": integer(0, EPOCH_LIMIT - 1),
        "digest": _allow_empty_value(bytes_of(_DIGEST_BYTES), b""),
        "ids": list_of(_KEY_ID_CHECK, max_items=MAX_KEYS),
        "document": or_null(Check(KeyDocument.from_plain)),
    }
)

"""The layout of each item: `type u8 | length u16 | body`. `item_parser` reads the items of a whole message.

Each body is packed and parsed here. Unknown bytes at the end of a known body are skipped, so that later versions can
add fields. Each length is checked before use.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b

from ..values import address as addresses
from ..values.errors import WireError
from ..values.member import (
    ACCUSER_BYTES,
    BOOT_ID_BYTES,
    DIGEST_BYTES,
    GENERATION_LIMIT,
    INCARNATION_LIMIT,
    SECTION_KIND_LIMIT,
    SECTION_LIMIT,
    Address,
    LivenessClaim,
    Rank,
    Section,
)
from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from .messages import Head, ReceiverClaim, Row, SectionItem, SyncPosition, VitalsItem, Want

BUCKETS = 64
ROW, SECTION, VITALS, WANT, HASHES, ADDRESS, BOOT, CURSOR, POSITION, OBSERVED, PADDING, BODY, VIEW = range(1, 14)
ITEM_HEADER = 3
_AGE_FLAG = 16
# Two bytes at the end of the row say which accusers were refused, one bit each. Older versions skip them.
_REFUSED_FLAG = 32
_AGE_LIMIT = (1 << 32) - 1
_VITALS_AGE_LIMIT = 0xFFFF  # tenths of a second
_RANKS = tuple(Rank)
# The same rows arrive many times within seconds, so the parsed ones are cached: this saves most of the parsing time. A
# row takes 0.7 KiB.
_CACHED_ROWS = 512

_ROW = struct.Struct(">16sQIBB")
_HEAD = struct.Struct(">BI8s")
_SECTION = struct.Struct(">16sQBI8s")
_VITALS = struct.Struct(">16sQH")
_WANT = struct.Struct(">16sQBI")
_HASHES = struct.Struct(f">{BUCKETS}I")
_AGE = struct.Struct(">I")
_REFUSED = struct.Struct(">H")
_POSITION = struct.Struct(">B16sB")
_VIEW = struct.Struct(">QIB")
_VIEW_REFUSED = 4  # beside the two bits of the rank
HASHES_BYTES = ITEM_HEADER + _HASHES.size
POSITION_BYTES = ITEM_HEADER + _POSITION.size
SECTION_OVERHEAD = ITEM_HEADER + _SECTION.size


def digest_of(payload: bytes) -> bytes:
    return blake2b(payload, digest_size=DIGEST_BYTES).digest()


def pack_item(kind: int, body: bytes) -> bytes:
    return kind.to_bytes(1, "big") + len(body).to_bytes(2, "big") + body


def pack_row(row: Row, age: int | None = None) -> bytes:
    """Packs one row. `age`: seconds since a dead or left node ended."""
    claim, heads = row
    family, address = addresses.pack(claim.address)
    flags = claim.rank | family << 2 | (0 if age is None else _AGE_FLAG) | (_REFUSED_FLAG if claim.refused else 0)
    parts = [
        _ROW.pack(claim.node_id, claim.generation, claim.incarnation, flags, len(heads) << 4 | len(claim.accusers)),
        address,
        *claim.accusers,
        *(_HEAD.pack(*head) for head in heads),
    ]
    if age is not None:
        parts.append(_AGE.pack(min(max(age, 0), _AGE_LIMIT)))
    if claim.refused:
        parts.append(_REFUSED.pack(sum(1 << i for i, each in enumerate(claim.accusers) if each in claim.refused)))
    return pack_item(ROW, b"".join(parts))


def pack_section(node_id: bytes, kind: int, section: Section) -> bytes:
    head = _SECTION.pack(node_id, section.generation, kind, section.version, section.digest)
    return pack_item(SECTION, head + section.payload)


def pack_vitals(node_id: bytes, generation: int, age: float, packed: bytes) -> bytes:
    tenths = min(max(round(age * 10), 0), _VITALS_AGE_LIMIT)
    return pack_item(VITALS, _VITALS.pack(node_id, generation, tenths) + packed)


def pack_want(want: Want) -> bytes:
    return pack_item(WANT, _WANT.pack(*want))


def pack_hashes(hashes: Iterable[int]) -> bytes:
    return pack_item(HASHES, _HASHES.pack(*hashes))


def pack_address(address: Address) -> bytes:
    return pack_item(ADDRESS, addresses.pack(address)[1])


def pack_observed(address: Address) -> bytes:
    return pack_item(OBSERVED, addresses.pack(address)[1])


def pack_position(position: SyncPosition) -> bytes:
    return pack_item(POSITION, _POSITION.pack(*position))


def pack_view(claim: LivenessClaim) -> bytes:
    """Packs how this node sees the receiver of an ack, in a third of the bytes of a row."""
    flags = claim.rank | (_VIEW_REFUSED if claim.refused else 0)
    return pack_item(VIEW, _VIEW.pack(claim.generation, claim.incarnation, flags))


def pack_padding(size: int) -> bytes:
    """Returns an item of `size` bytes without content, or nothing when `size` is smaller than an item's header."""
    return pack_item(PADDING, bytes(size - ITEM_HEADER)) if size >= ITEM_HEADER else b""


def pack_body(body: bytes) -> bytes:
    return pack_item(BODY, body)


def pack_boot_id(boot_id: bytes) -> bytes:
    return pack_item(BOOT, boot_id)


def pack_cursor(bucket: int) -> bytes:
    return pack_item(CURSOR, bucket.to_bytes(1, "big"))


def generation(value: int, path: str) -> int:
    """Validates and returns a generation. Raises WireError for the field `path` if it is out of range."""
    if not 0 < value < GENERATION_LIMIT:
        raise WireError(path, "a generation between 1 and 2^63", value)
    return value


def incarnation(value: int, path: str) -> int:
    if value >= INCARNATION_LIMIT:
        raise WireError(path, "an incarnation below 2^32 - 1", value)
    return value


def _section_kind(value: int, path: str) -> int:
    if not 0 < value < SECTION_KIND_LIMIT:
        raise WireError(path, f"a kind between 1 and {SECTION_KIND_LIMIT - 1}", value)
    return value


def _need(path: str, body: bytes, size: int) -> None:
    if len(body) < size:
        raise WireError(path, f"at least {size} bytes", len(body))


def parse_row(body: bytes) -> tuple[Row, int | None]:
    """Returns the row, and the seconds since a dead or left node ended, if the row says so."""
    _need("row", body, _ROW.size)
    if not body[_ROW.size - 2] & _AGE_FLAG:
        return _parse_row(body), None
    _need("row with age", body, _row_size(body) + _AGE.size)
    (age,) = _AGE.unpack_from(body, _row_size(body))
    return _parse_row.__wrapped__(body), age


def _row_size(body: bytes) -> int:
    """Returns the length of a row without its age."""
    flags, counts = body[_ROW.size - 2], body[_ROW.size - 1]
    family = flags >> 2 & 3
    if family > addresses.V6:
        raise WireError("row address", "an IPv4 address, an IPv6 address or none", family)
    return _ROW.size + addresses.SIZES[family] + (counts & 15) * ACCUSER_BYTES + (counts >> 4) * _HEAD.size


@lru_cache(maxsize=_CACHED_ROWS)
def _parse_row(body: bytes) -> Row:
    size = _row_size(body)
    _need("row", body, size)
    fixed: tuple[bytes, int, int, int, int] = _ROW.unpack_from(body)
    node_id, claimed_generation, claimed_incarnation, flags, counts = fixed
    at = _ROW.size
    address = None
    if flags >> 2 & 3:
        stop = at + addresses.SIZES[flags >> 2 & 3]
        address = addresses.unpack(body[at:stop])
        at = stop
    heads_at = at + (counts & 15) * ACCUSER_BYTES
    rank = _RANKS[flags & 3]
    accusers: tuple[bytes, ...] = ()
    refused: tuple[bytes, ...] = ()
    if rank is Rank.SUSPECT:
        named = [body[i : i + ACCUSER_BYTES] for i in range(at, heads_at, ACCUSER_BYTES)]
        accusers = tuple(sorted(set(named)))
        refused = _parse_refused(body, size, named)
    claim = LivenessClaim(
        node_id,
        generation(claimed_generation, "row generation"),
        incarnation(claimed_incarnation, "row incarnation"),
        rank,
        address,
        accusers,
        refused,
    )
    return Row(claim, _parse_heads(body[heads_at:size]))


def _parse_refused(body: bytes, end: int, named: list[bytes]) -> tuple[bytes, ...]:
    """Returns the accusers in `named` whose refusal bit is set. `end`: offset of the row's optional fields."""
    flags = body[_ROW.size - 2]
    if not flags & _REFUSED_FLAG:
        return ()
    at = end + (_AGE.size if flags & _AGE_FLAG else 0)
    _need("row with refusals", body, at + _REFUSED.size)
    (bits,) = _REFUSED.unpack_from(body, at)
    return tuple(sorted({each for i, each in enumerate(named) if bits >> i & 1}))


def _parse_heads(body: bytes) -> tuple[Head, ...]:
    heads = {
        kind: Head(_section_kind(kind, "row section"), version, digest)
        for kind, version, digest in _HEAD.iter_unpack(body)
        if version
    }
    return tuple(heads[kind] for kind in sorted(heads))


def parse_section(body: bytes) -> SectionItem:
    _need("section", body, _SECTION.size)
    node_id, made, kind, version, digest = _SECTION.unpack_from(body)
    payload = body[_SECTION.size :]
    if len(payload) > SECTION_LIMIT:
        raise WireError("section", f"at most {SECTION_LIMIT} bytes", len(payload))
    if not version:
        raise WireError("section version", "at least 1", version)
    if digest_of(payload) != digest:
        raise WireError("section digest", "the digest of the payload", digest)
    section = Section(generation(made, "section generation"), version, digest, payload)
    return SectionItem(node_id, _section_kind(kind, "section"), section)


def parse_vitals(body: bytes) -> VitalsItem:
    _need("vitals", body, _VITALS.size + VITALS_BYTES)
    node_id, made, tenths = _VITALS.unpack_from(body)
    packed = body[_VITALS.size : _VITALS.size + VITALS_BYTES]
    return VitalsItem(node_id, generation(made, "vitals generation"), tenths / 10, packed)


def parse_view(body: bytes) -> ReceiverClaim:
    _need("view", body, _VIEW.size)
    made, raised, flags = _VIEW.unpack_from(body)
    refused = bool(flags & _VIEW_REFUSED)
    return ReceiverClaim(
        generation(made, "view generation"), incarnation(raised, "view incarnation"), _RANKS[flags & 3], refused
    )


def parse_want(body: bytes) -> Want:
    _need("want", body, _WANT.size)
    node_id, made, kind, version = _WANT.unpack_from(body)
    return Want(node_id, generation(made, "want generation"), kind, version)


def parse_hashes(body: bytes) -> tuple[int, ...]:
    _need("hashes", body, _HASHES.size)
    return _HASHES.unpack_from(body)


def parse_boot_id(body: bytes) -> bytes:
    _need("boot id", body, BOOT_ID_BYTES)
    return body[:BOOT_ID_BYTES]


def parse_cursor(body: bytes) -> int:
    _need("cursor", body, 1)
    return body[0] % BUCKETS


def parse_position(body: bytes) -> SyncPosition:
    _need("place", body, _POSITION.size)  # the path names a counter in `shoal status`, so it must not change
    return SyncPosition(*_POSITION.unpack_from(body))

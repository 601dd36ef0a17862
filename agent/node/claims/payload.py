"""The gossip section with this node's claimed GPUs: a msgpack array that contains the list of their indices."""

from __future__ import annotations

from collections.abc import Iterable

from ....capabilities.values.checks import integer, list_of, row_of
from ..sections import packed, unpacked

# Limit of GPU indices; no machine has this many devices.
_MOST = 1024
_TAKEN = row_of({"gpus": list_of(integer(0, _MOST - 1), most=_MOST)})


def encode_taken(gpus: Iterable[int]) -> bytes:
    return packed([sorted(gpus)])


def decode_taken(data: bytes) -> tuple[int, ...]:
    """Decodes the indices of the claimed GPUs. Raises PayloadError if the payload is not a list of indices."""
    return tuple(sorted(set(unpacked(_TAKEN, data, "claims")["gpus"])))

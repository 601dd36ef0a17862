"""The section in which an agent tells the others on its machine what it is, and which GPUs it has and owns."""

from __future__ import annotations

import hashlib
from typing import Any, NamedTuple

from ....capabilities.values.checks import Check, flag, integer, list_of, row_of, text
from ....placement.resources.usage import MAX_GPUS
from ..sections import PayloadError, decode_msgpack, encode_msgpack

# Limit in seconds for which the leases of an agent that has ended keep its GPU from the next owner.
MAX_LEASE_SECONDS = 3600
_KEY_BYTES = 6
_PATH_BYTES = 4096


def short_digest(name: str) -> str:
    """Returns a short digest of a GPU's identity, or of another name that agents only compare."""
    return hashlib.blake2b(name.encode(errors="surrogateescape"), digest_size=_KEY_BYTES).hexdigest()


class GpuOwnershipStatus(NamedTuple):
    """One detected GPU. Only embedded agents tell the last two fields.

    `is_in_use`: it has claims, or processes of earlier ones. `lease_s`: for how long a claim can outlive the agent.
    """

    key: str
    is_owned: bool = True
    is_in_use: bool = False
    lease_s: int = 0


class OwnershipPayload(NamedTuple):
    """The decoded section."""

    owners: tuple[str, ...] = ()
    """The ids of the nodes to which this one leaves GPUs."""
    machine: str = ""
    """The key of the kernel's boot id, which most containers share with their host."""
    gpus: tuple[GpuOwnershipStatus, ...] = ()
    is_embedded: bool = False
    namespace: str = ""
    """The network namespace of the agent's beacons; empty if it has none."""
    socket: str = ""
    """The agent's local socket, with which the processes of its jobs are marked."""
    sole_user: str = ""
    """The only user whose jobs should come to this embedded agent; empty for all."""
    follows: str = ""
    """The id of the service whose cordon and drain this embedded agent follows."""
    reserved: tuple[str, ...] = ()
    """The keys of the GPUs in the agent's `reserve.gpus`."""
    cgroups: str = ""
    """The key of the agent's cgroup namespace, which tells two containers of one size apart."""

    def encode(self) -> bytes:
        return encode_msgpack(list(self))

    @classmethod
    def decode(cls, data: bytes) -> OwnershipPayload:
        """Decodes the section. One that is malformed names no machine."""
        try:
            return cls(**decode_msgpack(_SECTION, data, "ownership"))
        except PayloadError:
            return cls()


def decode_record_fields(data: bytes) -> dict[str, Any]:
    """Returns the fields of a `NodeRecord`, which is all that other machines need; none if the section is malformed."""
    try:
        told = OwnershipPayload(**decode_msgpack(_WITHOUT_GPUS, data, "ownership"))
    except PayloadError:
        return {}
    job_user = "" if told.is_embedded and not told.socket else told.sole_user or None
    return {"gpu_owners": told.owners, "is_embedded": told.is_embedded, "job_user": job_user, "follows": told.follows}


_WORD = text(64, empty=True)
_WORDS = list_of(_WORD, max_items=MAX_GPUS)
_GPU = row_of({"key": _WORD, "is_owned": flag, "is_in_use": flag, "lease_s": integer(0, MAX_LEASE_SECONDS)})
_FIELDS = {
    "owners": _WORDS,
    "machine": _WORD,
    "gpus": list_of(Check(lambda value, path: GpuOwnershipStatus(**_GPU(value, path))), max_items=MAX_GPUS),
    "is_embedded": flag,
    "namespace": _WORD,
    "socket": text(_PATH_BYTES, empty=True),
    "sole_user": text(_PATH_BYTES, empty=True).where(str.isprintable, "printable text"),
    "follows": _WORD,
    "reserved": _WORDS,
    "cgroups": _WORD,
}
_SECTION = row_of(_FIELDS, required=list(_FIELDS).index("sole_user"))
_WITHOUT_GPUS = row_of({**_FIELDS, "gpus": Check(lambda _value, _path: ())}, required=1)

"""Encodes and decodes the gossiped data in which an agent says which GPUs it has detected and which it owns.

The data is mainly for the other agents on the same machine, and also says whether the agent is embedded in a program. A
*key* is a short hash of a name, such as a GPU's identity, that agents only need to compare.
"""

from __future__ import annotations

import hashlib
from typing import Any, NamedTuple

from ....capabilities.values.checks import Check, flag, integer, list_of, row_of, text
from ....placement.resources.usage import MAX_GPUS
from ..sections import PayloadError, decode_msgpack, encode_msgpack

# Upper bound in seconds for a GPU lease that an agent gossips. When an agent exits, the other agents on the machine
# wait for its leases to expire before they take its GPUs over, so this also bounds that wait.
MAX_LEASE_SECONDS = 3600
_KEY_BYTES = 6
_PATH_BYTES = 4096


def short_digest(name: str) -> str:
    """Returns a short hash of a name, such as a GPU's UUID, that agents only need to compare for equality."""
    return hashlib.blake2b(name.encode(errors="surrogateescape"), digest_size=_KEY_BYTES).hexdigest()


class GpuOwnershipStatus(NamedTuple):
    """What an agent gossips about one GPU that it has detected.

    Only agents that are embedded in a program fill in `is_in_use` and `lease_s`.
    """

    key: str
    """A hash of the GPU's stable id, such as its UUID."""
    is_owned: bool = True
    is_in_use: bool = False
    """True if the GPU has claims, or still runs processes of earlier claims."""
    lease_s: int = 0
    """The seconds for which a claim on the GPU may stay in use after the agent has exited."""


class OwnershipPayload(NamedTuple):
    """The data that an agent gossips so that the agents on one machine can agree on who owns each GPU."""

    owners: tuple[str, ...] = ()
    """The node ids of the other agents that own GPUs which this agent has also detected."""
    machine: str = ""
    """A hash of the kernel's boot id, which identifies the machine. Most containers have their host's boot id."""
    gpus: tuple[GpuOwnershipStatus, ...] = ()
    is_embedded: bool = False
    namespace: str = ""
    """The network namespace in which other agents can see this agent's abstract Unix sockets; "" if it has none."""
    socket: str = ""
    """The path of the agent's API socket. The agent's jobs are tagged with this path, which tells whose jobs they are.
    """
    sole_user: str = ""
    """The only user whose jobs should be sent to this agent, or "" for all users.

    An agent that is embedded in a user's program sets this if no other user can access its socket, and the machine also
    has a standalone agent.
    """
    follows: str = ""
    """The node id of the standalone agent on this machine whose cordon or drain this agent copies, or "".

    Only an agent that is embedded in a program copies another agent's state.
    """
    reserved: tuple[str, ...] = ()
    """The hashed identities of the GPUs that are listed in the agent's setting `reserve.gpus`."""
    cgroups: str = ""
    """A hash of the agent's cgroup namespace, which distinguishes two containers that have the same limits."""

    def encode(self) -> bytes:
        return encode_msgpack(list(self))

    @classmethod
    def decode(cls, data: bytes) -> OwnershipPayload:
        """Decodes the gossiped bytes. Malformed data gives an empty payload, which matches no machine."""
        try:
            return cls(**decode_msgpack(_SECTION, data, "ownership"))
        except PayloadError:
            return cls()


def decode_node_record_fields(data: bytes) -> dict[str, Any]:
    """Decodes what a node gossips about sharing its machine with other agents, as fields of a `NodeRecord`.

    Returns {} if the data is malformed. The list of GPUs is skipped, because agents on other machines do not need it.
    """
    try:
        payload = OwnershipPayload(**decode_msgpack(_WITHOUT_GPUS, data, "ownership"))
    except PayloadError:
        return {}
    return {
        "gpu_owners": payload.owners,
        "is_embedded": payload.is_embedded,
        "job_user": _user_allowed_to_run_jobs(payload),
        "follows": payload.follows,
    }


def _user_allowed_to_run_jobs(payload: OwnershipPayload) -> str | None:
    """Returns the one user who may run jobs on the node, None if all users may, or "" if no user may.

    A restriction to one user does not apply to root.
    """
    if payload.is_embedded and not payload.socket:
        return ""
    return payload.sole_user or None


_SHORT_TEXT = text(64, empty=True)
_SHORT_TEXTS = list_of(_SHORT_TEXT, max_items=MAX_GPUS)
_GPU = row_of({"key": _SHORT_TEXT, "is_owned": flag, "is_in_use": flag, "lease_s": integer(0, MAX_LEASE_SECONDS)})
_FIELDS = {
    "owners": _SHORT_TEXTS,
    "machine": _SHORT_TEXT,
    "gpus": list_of(Check(lambda value, path: GpuOwnershipStatus(**_GPU(value, path))), max_items=MAX_GPUS),
    "is_embedded": flag,
    "namespace": _SHORT_TEXT,
    "socket": text(_PATH_BYTES, empty=True),
    "sole_user": text(_PATH_BYTES, empty=True).where(str.isprintable, "printable text"),
    "follows": _SHORT_TEXT,
    "reserved": _SHORT_TEXTS,
    "cgroups": _SHORT_TEXT,
}
_SECTION = row_of(_FIELDS, required=list(_FIELDS).index("sole_user"))
_WITHOUT_GPUS = row_of({**_FIELDS, "gpus": Check(lambda _value, _path: ())}, required=1)

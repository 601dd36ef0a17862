"""The identity of this node: its id, stored in the state directory, and a generation that is larger in each run.

`daemon/parts` loads it at the start, and `cluster/node_observer` stores later changes.
"""

from __future__ import annotations

import contextlib
import secrets
import socket
from pathlib import Path
from typing import Any

import attrs

from ...capabilities.survey import boot_id
from ...capabilities.values.checks import bytes_of, integer
from ...gossip.values.member import Identity
from ..errors import StateUnusable
from .state.directory import StateDirectory, load_checked

IDENTITY_FILE = "identity"
# Largest generation (63 bits). At this value the node takes a new id (docs/internals/protocol.md).
GENERATION_CAP = 2**63 - 1
MACHINE_ID_FILES = ("/etc/machine-id", "/var/lib/dbus/machine-id")


@attrs.frozen
class StoredIdentity:
    """The content of `identity.json`. `machine` shows whether the directory was copied from another machine."""

    node_id: bytes
    generation: int
    machine: str
    boot: str = ""


def may_be_clone(state: StateDirectory | None, *, has_peers: bool) -> bool:
    """Returns True if the stored id may be another machine's too. Call it before `next_run_identity`.

    A disk image often keeps the machine id. So only a node that was a member in this very boot is sure of its id.
    """
    stored = load_checked(state, IDENTITY_FILE, _parse_stored_identity)
    return stored is not None and not (has_peers and stored.boot == _boot_fingerprint())


def _boot_fingerprint() -> str:
    """Containers have the boot id of their host, and a name of their own."""
    return f"{boot_id()} {socket.gethostname()!a}"


def next_run_identity(state: StateDirectory | None, unix_ms: int) -> Identity:
    """Returns the identity for this run: the stored node id with a new generation, written to disk before it is used.

    A write that the disk refuses is repeated later. The generation is above the stored one and at least the wall
    clock, so the next run still has a larger one, unless the clock goes back.

    A missing or damaged file, a directory from another machine, or the largest generation lead to a new node id.
    """
    stored = load_checked(state, IDENTITY_FILE, _parse_stored_identity)
    machine = machine_id()
    if state is not None and stored is not None and machine and stored.machine not in ("", machine):
        state.warnings.append(("state.copied", {"from_machine": stored.machine, "old_node": stored.node_id.hex()}))
        stored = None
    if stored is None or stored.generation >= GENERATION_CAP:
        stored = StoredIdentity(node_id=secrets.token_bytes(16), generation=0, machine=machine)
    identity = Identity(
        node_id=stored.node_id,
        generation=max(stored.generation + 1, min(unix_ms, GENERATION_CAP)),
        boot_id=secrets.token_bytes(8),
    )
    try:
        save_identity(state, identity)
    except StateUnusable as error:
        if state is None or not error.is_temporary:
            raise
        state.warnings.append(("state.not_stored", {"error": error.message}))
    return identity


def save_identity(state: StateDirectory | None, identity: Identity) -> None:
    """Stores the identity. Without a state directory it is only in memory."""
    if state is not None:
        value = {
            "node_id": identity.node_id.hex(),
            "generation": identity.generation,
            "machine": machine_id(),
            "boot": _boot_fingerprint(),
        }
        state.queue_for_retry(IDENTITY_FILE, value)
        state.save(IDENTITY_FILE, value)


def machine_id() -> str:
    """Returns the machine id of the operating system, or "". Without an id, a copied state directory goes unnoticed."""
    for path in MACHINE_ID_FILES:
        with contextlib.suppress(OSError, UnicodeDecodeError):
            content = Path(path).read_text(encoding="ascii").strip()
            # Container images have an empty file; systemd writes this word until the first boot has ended.
            if content not in ("", "uninitialized"):
                return content
    return ""


def _parse_stored_identity(value: Any) -> StoredIdentity:
    return StoredIdentity(
        node_id=bytes_of(16)(bytes.fromhex(value["node_id"]), "node_id"),
        generation=integer(0, GENERATION_CAP)(value["generation"], "generation"),
        machine=str(value["machine"]),
        boot=str(value.get("boot", "")),
    )

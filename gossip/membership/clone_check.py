"""Checks, before this node joins, whether a running node already has its id, as after cloning a machine.

The check first asks a member which address it has for the id, and then pings that address. `refutation` settles such a
conflict too, but the process that started later (the greater generation) wins there, and that is the clone. By then all
members have also taken the clone for a restart of the original. So a node that may be a clone asks first.

Both are ordinary requests over TCP, which every release answers. They name no address, so no receiver merges them.
"""

from __future__ import annotations

from ..state.core import NodeCore
from ..state.member_table import hash_bucket_of
from ..values.effects import Outcome
from ..values.member import NODE_ID_BYTES, Address
from ..wire import codec as wire
from ..wire import items
from ..wire.messages import ANY_NODE_ID, Ack, SenderStatus, SyncReply


class CloneCheck:
    """Finds out whether another running node has this node's id. The caller sends the TCP requests built here."""

    def __init__(self, core: NodeCore) -> None:
        self._core = core

    def lookup(self, member: Address) -> bytes:
        """Builds a TCP request that asks the node at `member` whether its member table already has this node's id.

        It is an ordinary request for the table, starting at the part that would hold this id. The sender id is random.
        """
        core = self._core
        nobody = SenderStatus(core.rng.randbytes(NODE_ID_BYTES), 1, 0)
        body = [
            items.pack_bucket_hashes([0] * items.BUCKETS),
            items.pack_sync_cursor(hash_bucket_of(core.identity.node_id)),
        ]
        return core.frames.wrap_stream(wire.pack_message(wire.SYNC, nobody, body), member)

    def address_in(self, outcome: Outcome) -> Address | None:
        """Returns the address that the reply to `lookup` lists for this node's id, or None if it lists none."""
        reply = self._core.decode_reply(outcome)
        rows = reply.items.rows if isinstance(reply, SyncReply) else ()
        return next((row.status.address for row in rows if row.status.node_id == self._core.identity.node_id), None)

    def ping(self, address: Address, now: float) -> bytes:
        """Returns a ping, framed for TCP, that names no target id, so that any node at `address` acks it."""
        core = self._core
        return core.frames.wrap_stream(
            core.pack_ping(core.me.status._replace(node_id=ANY_NODE_ID), core.new_request_id(), now), address
        )

    def is_original(self, outcome: Outcome) -> bool:
        """Returns True if another process with this node's id has answered the ping."""
        ack, mine = self._core.decode_reply(outcome), self._core.identity
        return isinstance(ack, Ack) and ack.sender.node_id == mine.node_id and ack.items.boot_id != mine.boot_id

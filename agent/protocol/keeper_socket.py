"""Names the socket at which a job's keeper tells what the job uses, and lets the job's owner enter it.

The socket is abstract, so it needs no folder that the agent and the job's owner share, and it vanishes with the keeper.
Only Linux has such sockets. Anybody can bind any of their names, so each side checks the other's uid.
"""

from __future__ import annotations

import socket
import struct

# `struct ucred` of unix(7): the pid, uid and gid.
_CREDENTIALS = struct.Struct("iII")


def keeper_address(node_id: str, fence: int) -> str:
    """Returns the address of the keeper that holds the node's claim with this fencing token."""
    return f"\0shoal-keeper/{node_id}/{fence}"


def peer_uid(connection: socket.socket) -> int:
    return _CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))[1]

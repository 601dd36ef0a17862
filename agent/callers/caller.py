"""Identifies the caller of the local socket by credentials from the kernel, and decides what this user may do.

Only user and groups give permissions, never the pid, because a pid is reused after its process ends.

The listeners identify each connection; the registry and the handlers check the level.
"""

from __future__ import annotations

import enum
import functools
import grp
import os
import pwd
import socket
import struct
import sys

import attrs

from .claim_watch import ClaimWatch

# From Linux asm-generic/socket.h; Python's socket module has no name for it.
_SO_PEERGROUPS = 59
# Largest buffer in bytes that Python's getsockopt accepts. If a user's groups do not fit, they are looked up by name.
_OPTION_BYTES = 1024
_NAME_CHARACTERS = 64
# From macOS sys/un.h: SOL_LOCAL, LOCAL_PEERCRED, and struct xucred {version, uid, ngroups, groups[16]}.
_SOL_LOCAL = 0
_LOCAL_PEERCRED = 1
_XUCRED = struct.Struct("=IIhxx16I")


class Level(enum.IntEnum):
    """Levels of permission; each includes those below it."""

    READ = 0
    WRITE = 1
    ADMIN = 2


@attrs.frozen
class Caller:
    """The user of a connection. `groups` includes the primary group.

    `calls`: calls that this user may make regardless of `level`, such as those in `api.group_calls`.
    `node`: id of the node whose agent forwarded the call; empty for a user of this machine.
    `pid`: the process that connected; 0 if unknown.
    `attempt`: the id of one forwarded claim of this user (see `ForwardedAttempts` in `node.claims.attempts`).
    """

    uid: int
    groups: frozenset[int]
    level: Level
    calls: frozenset[str] = frozenset()
    node: str = ""
    pid: int = 0
    attempt: str = ""
    user: str = ""
    """The name of a user of another node, as its agent says."""
    is_placed: bool = False
    """True if this agent's placement has chosen the node of a claim, and not the user."""
    skips_suspect: bool = False
    """True if another node could grant the claim, so that the call gives up when gossip suspects its node."""
    watch: ClaimWatch | None = None
    """Set during the search of a request that may wait."""

    @property
    def name(self) -> str:
        """The user's name, for people; empty if unknown."""
        return self.user if self.node else _user_name(self.uid)

    def may(self, call: str, level: Level) -> bool:
        """Returns True if this user may make a call that needs this level."""
        return self.level >= level or call in self.calls


def identify(
    connection: socket.socket, *, agent_uid: int, group: int | None, group_calls: frozenset[str] = frozenset()
) -> Caller:
    """Returns the caller of a connected Unix socket. Raises OSError if the peer's credentials are unavailable.

    Root and the agent's user get admin permission. Members of the socket's `group` get write permission, and may also
    use `group_calls`. All other users get read permission.
    """
    pid, uid, groups = (0, *_darwin_peer(connection)) if sys.platform == "darwin" else _linux_peer(connection)
    calls = group_calls if group is not None and group in groups else frozenset[str]()
    return Caller(uid, groups, level_of(uid, groups, agent_uid=agent_uid, group=group), calls, pid=pid)


def level_of(uid: int, groups: frozenset[int], *, agent_uid: int, group: int | None) -> Level:
    if uid in (0, agent_uid):
        return Level.ADMIN
    return Level.WRITE if group is not None and group in groups else Level.READ


@functools.lru_cache(256)
def _user_name(uid: int) -> str:
    try:
        return printable_name(pwd.getpwuid(uid).pw_name)
    except (KeyError, OverflowError):
        return ""


def printable_name(name: object) -> str:
    """Returns a user's name if it is short and printable; otherwise an empty text."""
    return name if isinstance(name, str) and name.isprintable() and len(name) <= _NAME_CHARACTERS else ""


def group_id(name: str) -> int | None:
    """Returns the id of a group, or None if it does not exist."""
    try:
        return grp.getgrnam(name).gr_gid
    except (KeyError, ValueError):
        return None


def _linux_peer(connection: socket.socket) -> tuple[int, int, frozenset[int]]:
    option = getattr(socket, "SO_PEERCRED", 17)
    pid, uid, gid = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, option, 12))
    try:
        found = connection.getsockopt(socket.SOL_SOCKET, _SO_PEERGROUPS, _OPTION_BYTES)
        groups = struct.unpack(f"{len(found) // 4}I", found)
    except OSError:
        groups = _groups_by_name(uid, gid)
    return pid, uid, frozenset((gid, *groups))


def _groups_by_name(uid: int, gid: int) -> tuple[int, ...]:
    try:
        return tuple(os.getgrouplist(pwd.getpwuid(uid).pw_name, gid))
    except KeyError:
        return ()


def _darwin_peer(connection: socket.socket) -> tuple[int, frozenset[int]]:
    _version, uid, count, *groups = _XUCRED.unpack(connection.getsockopt(_SOL_LOCAL, _LOCAL_PEERCRED, _XUCRED.size))
    return uid, frozenset(groups[:count])

"""Effects: the I/O that a `Node` asks its caller to do. The caller executes them in order and never cancels one.

The parts of a node emit them. The callers are the agent's `net/driver` and `simulator/event_loop`.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import NamedTuple

import attrs

from .member import Address, Identity


class Purpose(enum.Enum):
    """Says what a timer or a TCP request is for, so that the node can route its result to the right component."""

    PROBE = "probe"
    DIRECT = "direct deadline"
    ROUND = "round deadline"
    RELAY = "relay deadline"
    FALLBACK = "fallback probe"
    SUSPICION = "suspicion"
    ROLL_CALL = "roll call"
    GOSSIP = "gossip tick"
    JOIN = "join"
    SYNC = "sync"
    PAGE = "page of a sync"
    EXTRA = "extra sync"
    PUSH = "push"
    PULL = "pull"
    UPDATE = "direct update"
    OFFER = "offer to a collector"
    BATCH = "batch of a collector"
    IDENTITY_CHECK = "identity check"
    IDENTITY_PING = "repeated ping of the identity check"
    PROOF = "ping to the sender of a stream"
    LEAVE = "leave"
    BACKLOG = "next slice of a long message"


class Token(NamedTuple):
    """Identifies a timer or TCP request, so that the node can ignore a result that comes too late.

    The caller passes the token back to the node unchanged.
    """

    purpose: Purpose
    key: bytes = b""
    number: int = 0


@attrs.frozen
class Send:
    """Send one datagram. Report a local error (ENOBUFS, EPERM, ENETUNREACH) by `Node.send_failed`."""

    data: bytes
    to: Address


@attrs.frozen
class Wake:
    """Set a timer: call `Node.wake(token)` once, `after` seconds from now. The call may be late, but must come."""

    token: Token
    after: float


@attrs.frozen
class Ask:
    """Make a TCP request: connect, send `payload` as one length-prefixed frame, read one frame, close.

    Then call `Node.answered(token, outcome)` once. The outcome is the frame's bytes; `ConnectionRefused` when the
    connection was refused, reset, or closed without a frame; or `TimedOut()` after `within` seconds.
    """

    token: Token
    to: Address
    payload: bytes
    within: float

    @property
    def is_ping(self) -> bool:
        """True for a ping over TCP. Its reply is at most one datagram long, so the caller need not read more.

        The limit matters because many pings can be open at once, to addresses that other nodes chose.
        """
        return self.token.purpose in {Purpose.FALLBACK, Purpose.PROOF}


@attrs.frozen
class ConnectionRefused:
    """Outcome of a TCP request (`Ask`): the connection was refused, reset, or closed without a reply."""

    closed: bool = False
    """True if the target answered the connection attempt with a TCP reset: its machine runs, but nothing listens.

    False for an ICMP error, because that is easy to forge. A reset must carry the right sequence number (RFC 5961).
    """


@attrs.frozen
class TimedOut:
    """Outcome of a TCP request (`Ask`): no reply arrived in time."""


@attrs.frozen
class ResolveSeeds:
    """Look up the IPv4 and IPv6 addresses of the seed nodes. Then call `Node.resolved`, even if none was found."""


@attrs.frozen
class Persist:
    """Save this new identity of the node to disk before executing later effects.

    Also tell the runtimes on this node about it, because they use (node id, generation) as a fencing token.
    """

    identity: Identity


class ChangeKind(enum.Enum):
    """The kinds of change that this node reports about a member."""

    JOINED = "joined"
    SUSPECTED = "suspected"
    REFUTED = "refuted"
    """A suspect or dead member proved to be alive without a restart. This node also reports it about itself."""
    FAILED = "failed"
    LEFT = "left"
    REPLACED = "replaced"
    """The node restarted: same id, new generation. This one event replaces a leave and a join."""
    FORGOTTEN = "forgotten"
    ADDRESS = "address"
    SECTION = "section"
    VITALS = "vitals"
    UDP_BROKEN = "udp broken"
    UDP_WORKS = "udp works"


@attrs.frozen
class Changed:
    """A member has changed in this node's table; `Node.member(node_id)` returns the new values."""

    node_id: bytes
    what: ChangeKind
    section: int | None = None
    """Which kind of the member's published data has changed (a `SectionKind` number); None for other changes."""
    again: bool = False
    """True if a member published the same payload after its restart as before, or has not published it again."""


@attrs.frozen
class Isolation:
    """This node became isolated (it hears no other node), or is no longer isolated.

    The agent flags its answers to queries while it is isolated, but still lists all members.
    """

    isolated: bool


@attrs.frozen
class Reachability:
    """Other nodes cannot reach this node at its advertised address, or can reach it again."""

    unreachable: bool
    seen: Address | None
    """The source address of this node's packets as a peer sees it, when it differs from the advertised one."""


@attrs.frozen
class Conflict:
    """Another running process uses this node's id, because a machine or its state directory was cloned."""

    old_node_id: bytes
    new_node_id: bytes | None
    """The new id of this node, or None when the other process has to take a new one."""
    address: Address | None


@attrs.frozen
class AnswerCall:
    """Another member's agent has sent a request (a call) to this agent over TCP.

    Write the frame from `Node.reply` to the connection, or close the connection.
    """

    sender: bytes
    """The caller's node id. It is not authenticated: any holder of the cluster's key can send any id."""
    number: int
    body: bytes


@attrs.frozen
class Left:
    """The node has announced that it leaves the cluster; the process may now exit."""


@attrs.frozen
class Note:
    """Write a log line. `event` is the fixed name of the event, and `fields` has its details."""

    event: str
    fields: Mapping[str, str | int | float]


Effect = (
    Send
    | Wake
    | Ask
    | AnswerCall
    | ResolveSeeds
    | Persist
    | Changed
    | Isolation
    | Reachability
    | Conflict
    | Left
    | Note
)
Outcome = bytes | ConnectionRefused | TimedOut

"""Builders of gossip nodes, member statuses and packets, with defaults so that a test states only what matters."""

from __future__ import annotations

from random import Random

import pytest
from shoal.gossip import Address, Identity, Node, Rank, Send, Settings
from shoal.gossip.values.errors import WireError
from shoal.gossip.values.member import MemberStatus, Section
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.frames import PlainFrameCodec
from shoal.gossip.wire.items import section_digest
from shoal.gossip.wire.messages import MemberRow, SectionVersion, SenderStatus

GENERATION = 1000


class AutoJoiningNode(Node):
    """A gossip node that accepts any sender of an unencrypted datagram as a member at once.

    A real node pings an unknown sender first. Skipping that step lets tests start from nodes that already know each
    other. To get the real behaviour, a test sets `meets_unknown_senders` to True.
    """

    meets_unknown_senders = False

    def receive(self, data, source, now):
        return self._add_sender_if_unknown(data, source, now) + super().receive(data, source, now)

    def meet(self, speaker, address, now=0.0):
        """Adds the node `speaker` as a member, as if it had answered a ping from `address`.

        Returns the resulting effects, such as packets to send and timers to set.
        """
        self._parts.merger.merge_sender_status(speaker, address, now)
        return self._core.take_effects()

    def _add_sender_if_unknown(self, data, source, now):
        """Adds the sender of an unencrypted datagram as a member if it is unknown. Returns the resulting effects."""
        try:
            speaker = wire.decode_message(PlainFrameCodec(self.settings.cluster).unwrap(data)).sender
        except WireError:
            return []
        if (
            self.meets_unknown_senders
            or not isinstance(self._core.frames, PlainFrameCodec)
            or self._core.table.get(speaker.node_id) is not None
        ):
            return []
        return self.meet(speaker, source, now)


class Kit:
    """Builds gossip objects for test nodes that are identified by a small number.

    Node `n` has the address 10.0.0.n, and an id that consists of the byte `n` repeated.
    """

    frames = PlainFrameCodec("shoal")

    def id(self, number: int) -> bytes:
        return bytes([number]) * 16

    def address(self, number: int) -> Address:
        return (f"10.0.0.{number}", 7931)

    def identity(self, number: int, generation: int = GENERATION) -> Identity:
        return Identity(node_id=self.id(number), generation=generation, boot_id=bytes([number]) * 8)

    def node(self, number: int = 1, settings: Settings | None = None, *, seed: int = 1, **changes) -> Node:
        """Returns a real gossip node for the test node `number`, already started at time 0.

        To simulate a restarted node, pass a higher `generation` (the default is 1000). Other keywords are passed to
        `Node`.
        """
        node = AutoJoiningNode(
            self.identity(number, changes.pop("generation", GENERATION)),
            settings or Settings.lan(),
            Random(seed),
            advertise=self.address(number),
            **changes,
        )
        node.start(0.0)
        return node

    def status(
        self, number: int, rank: Rank = Rank.ALIVE, *, generation=GENERATION, incarnation=0, accusers=(), refused=()
    ):
        """Returns a SWIM status update, which says that test node `number` is alive, suspect, dead or left (`rank`).

        For a suspected node, `accusers` lists the test nodes whose probes of it failed. `refused` lists the accusers
        whose probes got "connection refused".
        """
        accuser_prefixes = tuple(sorted(self.id(accuser)[:8] for accuser in accusers))
        refused_prefixes = tuple(sorted(self.id(accuser)[:8] for accuser in refused))
        return MemberStatus(
            self.id(number), generation, incarnation, rank, self.address(number), accuser_prefixes, refused_prefixes
        )

    def row(
        self, number: int, rank: Rank = Rank.ALIVE, *, section_versions: tuple[SectionVersion, ...] = (), **status
    ) -> MemberRow:
        """Returns what gossip says about test node `number`: its state (`rank`), such as alive, and its data versions.

        A node gossips its data, such as its labels, in separately versioned parts. `section_versions` lists those
        versions.
        """
        return MemberRow(self.status(number, rank, **status), section_versions)

    def section(self, payload: bytes, *, generation=GENERATION, version=1) -> Section:
        """Returns `payload` as a versioned piece of a node's gossiped data, with the correct digest."""
        return Section(generation, version, section_digest(payload), payload)

    def speaker(self, number: int, *, generation=GENERATION, incarnation=0) -> SenderStatus:
        """Returns the header fields with which node `number` identifies itself as the sender of a message."""
        return SenderStatus(self.id(number), generation, incarnation)

    def gossip(self, sender: int, *parts: bytes, **speaker) -> bytes:
        """Returns a gossip datagram from the node with the number `sender`. `parts` are its already encoded items."""
        return self.frames.wrap(wire.pack_message(wire.GOSSIP, self.speaker(sender, **speaker), parts))

    def answer_pings(self, effects, asking: Node, answering: Node, now: float):
        """Delivers the pings of the node `asking` to the node `answering`, and delivers the replies back.

        `effects` is the list of outputs from `asking` in which its outgoing datagrams are found. Returns the new
        outputs that `asking` produces when it receives the replies.
        """
        for sender, receiver in ((asking, answering), (answering, asking)):
            sent = [e.data for e in effects if isinstance(e, Send) and e.to == receiver.address]
            effects = [effect for data in sent for effect in Node.receive(receiver, data, sender.address, now)]
        return effects

    def opened(self, effects, kind=None):
        """Decodes the datagrams in a node's output (`effects`), and returns them as (message, destination) pairs.

        If `kind` is given, only messages of that class are returned.
        """
        sent = [(wire.decode_message(self.frames.unwrap(e.data)), e.to) for e in effects if isinstance(e, Send)]
        return sent if kind is None else [(m, to) for m, to in sent if isinstance(m, kind)]


@pytest.fixture
def kit() -> Kit:
    return Kit()


@pytest.fixture
def told(kit):
    """Returns a function `told(node, row)` that sends `node` a gossip datagram about one cluster member.

    `row` holds the member's status, such as suspect. The function returns the node's reaction, as a list of packets to
    send, timers and events. By default, the datagram comes from test node 9.
    """
    from shoal.gossip.wire.items import pack_row

    def tell(node: Node, row: MemberRow, *, sender: int = 9, now: float = 0.0, age: int | None = None):
        return node.receive(kit.gossip(sender, pack_row(row, age)), kit.address(sender), now)

    return tell

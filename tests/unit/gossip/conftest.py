"""Makes nodes, claims and packets with default values, so that tests state only what matters to them."""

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


class Acquainted(Node):
    """A node that treats the sender of every datagram as a known member, because most tests start from there."""

    meets_unknown_senders = False

    def receive(self, data, source, now):
        return self._greeted(data, source, now) + super().receive(data, source, now)

    def meet(self, speaker, address, now=0.0):
        """Makes a member of a sender, as its answer to a ping would. Returns the effects."""
        self._parts.merger.merge_sender_status(speaker, address, now)
        return self._core.take_effects()

    def _greeted(self, data, source, now):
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
    """Makes objects for node `n`: its id is the byte `n` repeated, its address 10.0.0.n."""

    frames = PlainFrameCodec("shoal")

    def id(self, number: int) -> bytes:
        return bytes([number]) * 16

    def address(self, number: int) -> Address:
        return (f"10.0.0.{number}", 7931)

    def identity(self, number: int, generation: int = GENERATION) -> Identity:
        return Identity(node_id=self.id(number), generation=generation, boot_id=bytes([number]) * 8)

    def node(self, number: int = 1, settings: Settings | None = None, *, seed: int = 1, **changes) -> Node:
        node = Acquainted(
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
        prefixes, some = (tuple(sorted(self.id(each)[:8] for each in ids)) for ids in (accusers, refused))
        return MemberStatus(self.id(number), generation, incarnation, rank, self.address(number), prefixes, some)

    def row(
        self, number: int, rank: Rank = Rank.ALIVE, *, section_versions: tuple[SectionVersion, ...] = (), **status
    ) -> MemberRow:
        return MemberRow(self.status(number, rank, **status), section_versions)

    def section(self, payload: bytes, *, generation=GENERATION, version=1) -> Section:
        return Section(generation, version, section_digest(payload), payload)

    def speaker(self, number: int, *, generation=GENERATION, incarnation=0) -> SenderStatus:
        return SenderStatus(self.id(number), generation, incarnation)

    def gossip(self, sender: int, *parts: bytes, **speaker) -> bytes:
        """Returns a gossip datagram with these packed items."""
        return self.frames.wrap(wire.pack_message(wire.GOSSIP, self.speaker(sender, **speaker), parts))

    def answer_pings(self, effects, asking: Node, answering: Node, now: float):
        """Carries the datagrams among the effects of `asking` there, and the answers back. Returns its new effects."""
        for sender, receiver in ((asking, answering), (answering, asking)):
            sent = [e.data for e in effects if isinstance(e, Send) and e.to == receiver.address]
            effects = [effect for data in sent for effect in Node.receive(receiver, data, sender.address, now)]
        return effects

    def opened(self, effects, kind=None):
        """Returns the sent messages among the effects, with their destinations."""
        sent = [(wire.decode_message(self.frames.unwrap(e.data)), e.to) for e in effects if isinstance(e, Send)]
        return sent if kind is None else [(m, to) for m, to in sent if isinstance(m, kind)]


@pytest.fixture
def kit() -> Kit:
    return Kit()


@pytest.fixture
def told(kit):
    """`told(node, row, sender=.., now=..)`: delivers a row from a member to the node, and returns the effects."""
    from shoal.gossip.wire.items import pack_row

    def tell(node: Node, row: MemberRow, *, sender: int = 9, now: float = 0.0, age: int | None = None):
        return node.receive(kit.gossip(sender, pack_row(row, age)), kit.address(sender), now)

    return tell

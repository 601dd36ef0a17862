"""Node 1 with its parts laid open, for tests of one rule. No timer fires unless the test calls its handler."""

from shoal.gossip import Changed, Rank, Settings, Wake
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.messages import Ack, MemberRow, MessageItems, Ping, TableSummary

NO_SUMMARY = TableSummary(0, bytes(8), 0, 0, 0)


class Rig:
    """The node has heard from each of `members` at time 0. Its effects add up until `clear`."""

    def __init__(self, kit, members=(2, 3, 4, 5), **settings):
        self.kit = kit
        self.node = kit.node(1, Settings(**settings))
        self.core, self.parts = self.node._core, self.node._parts
        for number in members:
            self.hear_from(number, 0.0)
        self.clear()

    def clear(self):
        """Forgets the effects so far, and the news that waits for gossip."""
        self.core.take_effects()
        self.parts.broadcaster.clear()

    def hear_from(self, number, now):
        """Records a packet of this member."""
        self.core.health.record_contact(now)
        self.parts.merger.merge_sender_status(self.kit.speaker(number), self.kit.address(number), now)

    def hear_of(self, number, rank=Rank.ALIVE, *, now=0.0, age=None, **row):
        """Merges a row that a third node has sent, and returns the verdict."""
        return self.parts.member_updater.merge_row(self.kit.row(number, rank, **row), self.kit.id(255), now, age)

    def add_without_address(self, number, rank=Rank.ALIVE):
        status = self.kit.status(number, rank)._replace(address=None)
        self.parts.member_updater.merge_row(MemberRow(status), self.kit.id(255), 0.0)

    def let_die(self, number, now, **status):
        """Shows a member as dead from `now` on."""
        self.hear_of(number, Rank.SUSPECT, now=now - 100, **status)
        self.parts.suspicions.declare_dead_if_due(self.kit.id(number), now)

    def ack(self, sender, request=0, *, generation=1000, **items):
        return Ack(request, self.kit.speaker(sender, generation=generation), 0, NO_SUMMARY, b"", MessageItems(**items))

    def ping(self, sender, *, target=1, rank=Rank.ALIVE, **speaker):
        status = self.kit.id(target), 1000, rank, 0
        return Ping(7, self.kit.speaker(sender, **speaker), 0, NO_SUMMARY, *status, b"", MessageItems())

    def entry(self, number):
        return self.core.table.get(self.kit.id(number))

    def emitted(self, kind):
        return [effect for effect in self.core._effects if isinstance(effect, kind)]

    def changes(self):
        return [change.what for change in self.emitted(Changed)]

    def delays(self, purpose):
        return [timer.after for timer in self.emitted(Wake) if timer.token.purpose is purpose]

    def sent(self, kind=None):
        return [message for message, _ in self.kit.opened(self.core._effects, kind)]

    def receivers(self, kind=None):
        return [int(host.rpartition(".")[2]) for _, (host, _) in self.kit.opened(self.core._effects, kind)]

    def next_gossip(self):
        """Returns the items that the next gossip packet would carry."""
        return wire.decode_message(
            self.core.pack_message(wire.GOSSIP, self.parts.broadcaster.take_broadcasts(1000))
        ).items

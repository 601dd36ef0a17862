"""A harness that exposes the internals of one gossip node, for tests of a single protocol rule.

No timer fires unless the test calls the timer's handler.
"""

from shoal.gossip import Changed, Rank, Settings, Wake
from shoal.gossip.wire import codec as wire
from shoal.gossip.wire.messages import Ack, MemberRow, MessageItems, Ping, TableSummary

NO_SUMMARY = TableSummary(0, bytes(8), 0, 0, 0)


class Rig:
    """A test harness around one real gossip node, with helpers to feed it messages and to inspect its output.

    Test nodes are identified by small numbers, and the node under test is number 1. It begins with the nodes in
    `members` as live peers. Its output (packets, timers and change events) accumulates until `clear` is called.
    """

    def __init__(self, kit, members=(2, 3, 4, 5), **settings):
        self.kit = kit
        self.node = kit.node(1, Settings(**settings))
        self.core, self.parts = self.node._core, self.node._parts
        for number in members:
            self.hear_from(number, 0.0)
        self.clear()

    def clear(self):
        """Discards the node's output so far, and the updates that it has queued for gossip."""
        self.core.take_effects()
        self.parts.broadcaster.clear()

    def hear_from(self, number, now):
        """Simulates direct contact: the node under test receives a packet from node `number` at the time `now`."""
        self.core.health.record_contact(now)
        self.parts.merger.merge_sender_status(self.kit.speaker(number), self.kit.address(number), now)

    def hear_of(self, number, rank=Rank.ALIVE, *, now=0.0, age=None, **row):
        """Simulates second-hand gossip: a third node tells the node under test about the state of node `number`.

        `rank` is that state: alive, suspect, dead or left. The result says whether the update was new, already known,
        outdated or ignored.
        """
        return self.parts.member_updater.merge_row(self.kit.row(number, rank, **row), self.kit.id(255), now, age)

    def add_without_address(self, number, rank=Rank.ALIVE):
        status = self.kit.status(number, rank)._replace(address=None)
        self.parts.member_updater.merge_row(MemberRow(status), self.kit.id(255), 0.0)

    def let_die(self, number, now, **status):
        """Makes the node under test declare node `number` dead at the time `now`, after suspecting it for 100 s."""
        self.hear_of(number, Rank.SUSPECT, now=now - 100, **status)
        self.parts.suspicions.declare_dead_if_due(self.kit.id(number), now)

    def ack(self, sender, request=0, *, generation=1000, **items):
        """Returns an ack from node `sender` for the ping with the id `request`. `items` are piggybacked on the ack."""
        return Ack(request, self.kit.speaker(sender, generation=generation), 0, NO_SUMMARY, b"", MessageItems(**items))

    def ping(self, sender, *, target=1, rank=Rank.ALIVE, **speaker):
        """Returns a ping from node `sender` to node `target`.

        `rank` is the state that the sender believes the target has.
        """
        status = self.kit.id(target), 1000, rank, 0
        return Ping(7, self.kit.speaker(sender, **speaker), 0, NO_SUMMARY, *status, b"", MessageItems())

    def entry(self, number):
        """Returns the membership table's entry for node `number`, or None."""
        return self.core.table.get(self.kit.id(number))

    def emitted(self, kind):
        """Returns the node's outputs of the class `kind`, such as `Send` for packets, since the last `clear`."""
        return [effect for effect in self.core._effects if isinstance(effect, kind)]

    def changes(self):
        """Returns the type of each membership change that the node has reported since the last `clear`."""
        return [change.what for change in self.emitted(Changed)]

    def delays(self, purpose):
        """Returns the delay in seconds of each timer that the node has set for this purpose since the last `clear`."""
        return [timer.after for timer in self.emitted(Wake) if timer.token.purpose is purpose]

    def sent(self, kind=None):
        return [message for message, _ in self.kit.opened(self.core._effects, kind)]

    def receivers(self, kind=None):
        """Returns the number of the destination node of each sent message.

        If `kind` is given, only messages of that class count.
        """
        return [int(host.rpartition(".")[2]) for _, (host, _) in self.kit.opened(self.core._effects, kind)]

    def next_gossip(self):
        """Takes the queued updates that the node's next gossip packet would carry, and returns them decoded."""
        return wire.decode_message(
            self.core.pack_message(wire.GOSSIP, self.parts.broadcaster.take_broadcasts(1000))
        ).items

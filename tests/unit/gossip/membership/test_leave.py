"""What other nodes learn of a node that leaves but still answers."""

from __future__ import annotations

import pytest
from shoal.gossip import Ask, Changed, ChangeKind, Left, Rank, State, Token, Wake
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire.messages import GossipMessage

from ..rig import Rig

DAY = 24 * 3600.0


def test_sync_shows_a_leaving_node_as_left_even_after_30_days_of_uptime(kit):
    """The age in a sync once counted from the start of the clock. So the node was forgotten at once."""
    leaving, staying = kit.node(1), kit.node(2)
    now = 30 * DAY

    def sync(asks) -> list:
        (ask,) = [effect for effect in asks if isinstance(effect, Ask)]
        return staying.answered(ask.token, leaving.serve(ask.payload, kit.address(2), now)[0], now)

    staying.join(now)
    sync(staying.resolved([kit.address(1)], now))
    leaving.leave(now)
    (timer,) = [each.token for each in staying.wake(Token(Purpose.EXTRA), now) if isinstance(each, Wake)]
    effects = sync(staying.wake(timer, now))
    assert Changed(kit.id(1), ChangeKind.LEFT) in effects
    assert Changed(kit.id(1), ChangeKind.FORGOTTEN) not in effects
    assert staying.member(kit.id(1)).state is State.LEFT


def test_a_leave_is_gossiped_three_more_times_to_nine_members_within_two_seconds(kit):
    rig = Rig(kit, range(2, 20))
    rig.parts.leave.start_leaving(1.0, is_joining=False)
    for receivers in (9, 9, 9, 0):
        assert (rig.delays(Purpose.LEAVE), rig.emitted(Left)) == ([0.5], [])
        timer = rig.emitted(Wake)[-1]
        rig.clear()
        rig.parts.leave.repeat_announcement(timer.token.number)
        assert len(rig.sent(GossipMessage)) == receivers
    assert rig.emitted(Left) == [Left()]


@pytest.mark.parametrize(("is_joining", "delay"), [(False, 0.0), (True, 0.5)])
def test_node_without_peers_leaves_at_once_unless_a_join_is_in_progress(kit, is_joining, delay):
    rig = Rig(kit, ())
    rig.parts.leave.start_leaving(1.0, is_joining=is_joining)
    rig.parts.leave.repeat_announcement(rig.emitted(Wake)[-1].token.number)
    assert (rig.delays(Purpose.LEAVE), rig.emitted(Left)) == ([delay], [Left()])


def test_a_node_keeps_answering_when_its_peers_leave_at_the_same_time(kit):
    rig = Rig(kit, [2])
    rig.parts.leave.start_leaving(1.0, is_joining=False)
    rig.hear_of(2, Rank.LEFT, now=1.1)
    rig.parts.leave.repeat_announcement(3)
    assert rig.emitted(Left) == []

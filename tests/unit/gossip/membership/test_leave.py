"""What other nodes learn of a node that leaves but still answers."""

from __future__ import annotations

from shoal.gossip import Ask, Changed, ChangeKind, State, Wake
from shoal.gossip.values.effects import Purpose, Token

DAY = 24 * 3600.0


def test_a_node_that_ran_for_long_is_shown_as_left_not_forgotten_when_others_sync_with_it(kit):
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

"""Long messages are merged one slice at a time."""

import pytest
from shoal.gossip.state.rate_limits import UpdateOrigin
from shoal.gossip.values.effects import Purpose
from shoal.gossip.wire import items

from ..rig import Rig


@pytest.fixture
def rig(kit):
    return Rig(kit)


def test_node_merges_the_chunks_of_large_messages_in_arrival_order(kit, rig):
    backlog, merged = rig.parts.merger.backlog, []
    for numbers in ((6, 7), (8,)):
        slices = tuple(items.pack_row(kit.row(number)) for number in numbers)
        backlog.add(slices, UpdateOrigin.SYNC, lambda part, _: merged.extend(part.rows), lambda _: merged.append("end"))
    for _ in range(4):
        backlog.merge_next_slice(1.0)
    assert merged == [kit.row(6), kit.row(7), "end", kit.row(8), "end"]
    assert rig.delays(Purpose.BACKLOG) == [0.0] * 3


def test_merge_queue_refuses_a_message_that_would_exceed_8_mib(rig):
    backlog = rig.parts.merger.backlog
    for size, is_full, refused in [((8 << 20) - 1, False, 0), (2, False, 1), (1, True, 1)]:
        backlog.add((bytes(size),), UpdateOrigin.GOSSIP, lambda *_: None)
        assert (backlog.is_full, rig.core.counters["long messages refused"]) == (is_full, refused)

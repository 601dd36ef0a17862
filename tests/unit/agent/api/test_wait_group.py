"""A queued group with a spread pauses before it exceeds its skew. Each node is a rack that holds both copies."""

import pytest
from shoal.agent.api.claims.node_line import Pace
from shoal.agent.api.claims.wait_group import Acquire, Renew, WaitGroup
from shoal.agent.api.claims.waiters import Waiter
from shoal.agent.node.claims.fairness import ClusterShare
from shoal.agent.node.claims.tickets import Standing
from shoal.placement import Demand, NodeRecord, Spread
from shoal.placement.claiming import CandidateNode
from shoal.placement.groups.parts import Domains, Part
from shoal.placement.groups.shape import GroupShape
from shoal.placement.resources.usage import Usage


def full_rack(name):
    node = NodeRecord(node_id=name, name=name, version="0.15.0", usage=Usage())
    return CandidateNode(Part(node, Demand(cpus_milli=1000), 2, domains=Domains(spread=(str, name))), room=0)


def queued(max_skew=1):
    group = WaitGroup(GroupShape(2, spread=Spread(label="rack", max_skew=max_skew)))
    for name in ("first", "second"):
        group.waiters.add(Waiter(name, 0.0))
    group.look([full_rack("a"), full_rack("b")], 0.0)
    assert granted(group, 0.0, free="") == ""
    return group


def granted(group, now, free):
    """Answers the group's calls while these racks are free. Returns the rack of each copy that it claims."""
    for rack in free:
        group.signalled(rack, now)
    racks = ""
    while effects := group.step(now, ClusterShare("cpus", {}, 0, 4000), Pace()):
        for effect in effects:
            if isinstance(effect, Acquire):
                group.granted(effect.waiter, now)
                racks, free = "".join(part.node.name * part.copies for part in effect.parts), ""
            elif isinstance(effect, Renew):
                group.answered(effect, Standing(room=2 * free.count(effect.part.node.name)), now)
    return racks


def test_a_rack_that_answers_a_moment_later_gets_its_copy():
    group = queued()
    assert granted(group, 10.0, free="a") == ""
    assert granted(group, 10.1, free="ab") == "ab"


def test_each_waiter_exceeds_the_skew_after_its_own_pause():
    group = queued()
    for now in (10.0, 20.0):
        assert granted(group, now, free="a") == granted(group, now + 0.1, free="a") == ""
        assert group.wake_at == pytest.approx(now + 0.2)
        assert granted(group, group.wake_at, free="a") == "aa"


def test_a_layout_within_the_skew_starts_at_once():
    assert granted(queued(max_skew=2), 10.0, free="a") == "aa"

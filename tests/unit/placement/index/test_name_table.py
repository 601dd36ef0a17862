import attrs
from shoal.placement import NodeRecord, NodeState, View


def test_the_name_index_is_reused_on_a_state_change_and_updated_on_a_rename():
    old, new = (NodeRecord(node_id=f"{number:032x}", name="box") for number in (1, 2))
    first = View.of([old])
    assert list(first.matching("box")) == [old]
    dead = first.replace(attrs.evolve(old, state=NodeState.DEAD))
    assert dead.index.names is first.index.names
    assert dead.named("box").state is NodeState.DEAD
    assert dead.replace(new).named("box") is new
    renamed = first.replace(attrs.evolve(old, name="desk"))
    assert (len(renamed.matching("box")), len(renamed.matching("desk"))) == (0, 1)
    assert not first.remove(old.node_id).matching("box")
    assert first.named("box") is old

from shoal.agent.cluster import roster
from shoal.placement import NodeRecord


def test_set_of_reported_name_conflicts_is_bounded(monkeypatch):
    """A member that changes its name all the time makes new pairs."""
    monkeypatch.setattr(roster, "_MAX_REPORTED_NAME_CONFLICTS", 3)
    known = roster.NameConflictIndex()
    for name in "abcde":
        assert known.add_and_find_conflict(NodeRecord(node_id=f"id of {name}", name=name)) is None
    told = [known.add_and_find_conflict(NodeRecord(node_id="changing", name=name)) for name in "abcdea"]
    assert told == [f"id of {name}" for name in "abcdea"], "the oldest pair is forgotten, and told again"
    assert len(known._reported_pairs) == 3

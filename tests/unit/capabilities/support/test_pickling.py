"""Pickles that lack the fields of a later release. `tests/compat/test_public_values.py` opens real ones."""

import pickle

import attrs
import pytest
from shoal.gossip import Member, State
from shoal.placement import NodeFacts, Options, Task


@attrs.frozen(kw_only=True, cache_hash=True)
class TeamOptions(Options):
    team: str = ""


@attrs.frozen(kw_only=True)
class TeamTask(Task):
    team: str = ""


class NotedFacts(NodeFacts):
    __slots__ = ("note",)


MEMBER = Member(
    **dict.fromkeys(("address", "vitals", "vitals_at")),
    node_id=b"n" * 16,
    generation=1,
    incarnation=0,
    state=State.ALIVE,
    since=0.0,
    sections={},
    udp_broken=False,
)


@pytest.mark.parametrize(
    ("value", "missing"),
    [
        (Task(description="train"), "waking"),
        (TeamTask(team="x"), "waking"),
        (Options(count=2), "same"),
        (TeamOptions(team="x"), "same"),
        (NodeFacts("a", tools=("Git",)), "lower_tools"),
        (MEMBER, "is_transient"),
    ],
)
def test_field_missing_from_an_older_pickle_gets_its_default(value, missing):
    state = {name: field for name, field in value.__getstate__().items() if name != missing}
    restored = object.__new__(type(value))
    restored.__setstate__(state)
    assert restored == value


def test_pickling_preserves_the_extra_slots_of_a_subclass():
    facts = NotedFacts("a")
    object.__setattr__(facts, "note", "new")
    restored = pickle.loads(pickle.dumps(facts))
    assert (restored, restored.note) == (facts, "new")

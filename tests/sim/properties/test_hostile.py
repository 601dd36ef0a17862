"""P17: the effects of one hostile member end within a minute after it stops."""

import pytest
import sim_checks as checks
import sim_hostile as hostile


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
def test_p17_the_forgeries_of_a_hostile_member_have_no_lasting_effect(seed):
    liar = hostile.a_liar_changes_nothing_for_long(seed)
    assert len(liar.told) == 10, "every kind of false statement was sent"


@pytest.mark.parametrize("seed", checks.seeds(1, big=3))
def test_p17_real_node_can_join_when_the_member_table_is_full_of_fake_members(seed):
    hostile.a_real_node_joins_a_full_table(seed)


@pytest.mark.parametrize("count", [2, 3])
def test_p17_a_few_nodes_declare_hundreds_of_fake_members_dead_within_a_minute(count):
    hostile.invented_members_are_found_out(0, count=count)

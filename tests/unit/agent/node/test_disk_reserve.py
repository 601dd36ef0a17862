import pytest
from shoal.agent.node.disk_reserve import DiskReserve
from shoal.agent.node.sections import reason_of


def named_after(*measurements):
    """Returns the path that the reason names after each measurement, with a reserve of 1000 MiB."""
    reserve, named = DiskReserve(1000), []
    for free_mb in measurements:
        reserve.observe(free_mb)
        named.append(reserve.reason.partition(" ")[0])
    return named


def test_a_disk_is_full_below_the_reserve_and_until_it_has_a_tenth_more():
    assert named_after(*({"/a": mb} for mb in (1000, 999, 1099, 1100, 1000))) == ["", "/a", "/a", "", ""]


def test_unknown_space_neither_closes_nor_opens():
    assert named_after(*({"/a": mb} for mb in (None, 0, None, 5000, None))) == ["", "/a", "/a", "", ""]


def test_the_reason_keeps_its_path_while_that_is_full_and_watched():
    steps = {"/a": 5000, "/b": 0}, {"/a": 0, "/b": 0}, {"/a": 0, "/b": 5000}, {"/b": 5000}
    assert named_after(*steps) == ["/b", "/b", "/a", ""]


@pytest.mark.parametrize("folder", ["/long" * 500, "/two\nlines", "/\udcff", "/Büro"])
def test_other_nodes_accept_the_reason_for_any_path(folder):
    reserve = DiskReserve(1 << 40)
    reserve.observe({f"{folder}/scratch": 0})
    assert "/scratch is too full" in reason_of(reserve.reason)

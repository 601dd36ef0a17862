import pytest
from shoal.agent.node.disk_reserve import LowDiskSpaceTracker
from shoal.agent.node.disks import DiskSpace
from shoal.agent.node.sections import sanitize_reason


def named_after(*measurements):
    """Returns the path that the reason names after each measurement, with a reserve of 1000 MiB."""
    reserve, named = LowDiskSpaceTracker(1000), []
    for free_mb in measurements:
        reserve.update_from_measurements({path: DiskSpace(free_mb=mb) for path, mb in free_mb.items()})
        named.append(reserve.cordon_reason.partition(" ")[0])
    return named


def test_full_disk_recovers_only_when_free_space_is_ten_percent_above_the_reserve():
    assert named_after(*({"/a": mb} for mb in (1000, 999, 1099, 1100, 1000))) == ["", "/a", "/a", "", ""]


def test_unknown_free_space_does_not_change_the_disk_full_state():
    assert named_after(*({"/a": mb} for mb in (None, 0, None, 5000, None))) == ["", "/a", "/a", "", ""]


def test_cordon_reason_names_the_same_path_while_that_disk_stays_full():
    steps = {"/a": 5000, "/b": 0}, {"/a": 0, "/b": 0}, {"/a": 0, "/b": 5000}, {"/b": 5000}
    assert named_after(*steps) == ["/b", "/b", "/a", ""]


@pytest.mark.parametrize("folder", ["/long" * 500, "/two\nlines", "/\udcff", "/Büro"])
def test_disk_full_reason_survives_sanitizing_for_long_or_unusual_paths(folder):
    reserve = LowDiskSpaceTracker(1 << 40)
    reserve.update_from_measurements({f"{folder}/scratch": DiskSpace(free_mb=0)})
    assert "/scratch is too full" in sanitize_reason(reserve.cordon_reason)


def reasons_after(inodes, *free_inodes, reserve_mb=1000):
    reserve, reasons = LowDiskSpaceTracker(reserve_mb), []
    for free in free_inodes:
        reserve.update_from_measurements({"/a": DiskSpace(free_mb=5000, inodes=inodes, free_inodes=free)})
        reasons.append(reserve.cordon_reason.partition(";")[0])
    return reasons


def test_disk_out_of_inodes_recovers_only_at_twice_the_inode_threshold():
    full = "/a has run out of inodes"
    assert reasons_after(10**6, 100, 99, None, 199, 200) == ["", full, full, full, ""]
    assert reasons_after(50, 1, 0, 2) == ["", full, ""]


def test_running_out_of_inodes_does_not_cordon_the_node_without_a_disk_reserve():
    assert reasons_after(10**6, 0, reserve_mb=0) == [""]


def test_a_disk_that_lacks_space_and_inodes_must_regain_both():
    reserve = LowDiskSpaceTracker(1000)
    reserve.update_from_measurements({"/a": DiskSpace(free_mb=0, inodes=10**6, free_inodes=0)})
    assert "too full" in reserve.cordon_reason
    reserve.update_from_measurements({"/a": DiskSpace(free_mb=5000, inodes=10**6, free_inodes=0)})
    assert "inodes" in reserve.cordon_reason

import pytest
from shoal.agent.cluster.subscriptions import LoadBandTracker


@pytest.mark.parametrize(
    ("loads", "told"),
    [
        ((0, 49, 50, 99, 100, 500), ["", "", "busy", "", "full", ""]),
        ((100, 95, 90, 89, 45, 40, 39), ["", "", "", "busy", "", "", "light"]),
        ((0, 300, 0), ["", "full", "light"]),
        ((60, None, 120), ["", "", "full"]),
    ],
)
def test_load_band_is_entered_at_its_threshold_and_left_with_hysteresis(loads, told):
    bands = LoadBandTracker()
    assert [
        bands.record_load_and_get_new_band("n1", None if load is None else 2 * load, 2000) for load in loads
    ] == told


def test_node_with_an_unknown_cpu_count_has_no_load_band():
    bands = LoadBandTracker()
    assert [bands.record_load_and_get_new_band("n1", load, 0) for load in (0, 900)] == ["", ""]


def test_removed_node_loses_its_previous_load_band():
    bands = LoadBandTracker()
    bands.record_load_and_get_new_band("n1", 0, 1000)
    bands.remove_node("n1")
    assert bands.record_load_and_get_new_band("n1", 500, 1000) == ""

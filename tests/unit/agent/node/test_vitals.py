import attrs
import pytest
from shoal.agent.node.vitals import simulated_vitals, to_gossip_vitals, to_placement_vitals
from shoal.capabilities.values.labels import VITALS
from shoal.gossip import Vitals
from shoal.placement import NodeVitals

FOUND = {
    "load1_centi": 150,
    "cpu_busy_permille": 420,
    "ram_available_mb": 9000,
    "gpu_vram_free_mb": 7000,
    "gpu_vram_free_total_mb": 15000,
    "psi_cpu_some_avg10_centi": 12,
    "psi_memory_some_avg10_centi": 501,
    "psi_memory_full_avg10_centi": 3,
    "thermal_max_celsius": 71,
    "thermal_state": "serious",
    "battery_percent": 80,
    "power_source": "battery",
}


def test_every_detected_metric_is_copied_into_the_gossiped_vitals():
    assert to_gossip_vitals(FOUND, reserved_mb=2048) == Vitals(
        load1_centi=150,
        cpu_busy_permille=420,
        ram_available_mb=9000,
        reserved_mb=2048,
        gpu_vram_free_mb=7000,
        gpu_vram_free_total_mb=15000,
        psi_cpu_some_avg10_centi=12,
        psi_memory_some_avg10_centi=501,
        psi_memory_full_avg10_centi=3,
        thermal_max_celsius=71,
        thermal_state=2,
        battery_percent=80,
        pressure=2,
        power_source=1,
    )


def test_undetected_metrics_are_unknown_in_the_gossiped_vitals():
    assert to_gossip_vitals({}, reserved_mb=0) == Vitals(reserved_mb=0)


@pytest.mark.parametrize("key", FOUND)
@pytest.mark.parametrize("junk", ["many", True, ""])
def test_metric_value_of_the_wrong_type_is_treated_as_unknown(key, junk):
    without = {name: value for name, value in FOUND.items() if name != key}
    assert to_gossip_vitals({**FOUND, key: junk}, 0) == to_gossip_vitals(without, 0)


@pytest.mark.parametrize(
    ("some", "level"),
    [(0, "none"), (99, "none"), (100, "low"), (499, "low"), (500, "medium"), (1499, "medium"), (1500, "high")],
)
def test_psi_memory_value_maps_to_none_low_medium_or_high_pressure(some, level):
    assert to_placement_vitals(to_gossip_vitals({"psi_memory_some_avg10_centi": some}, 0)).pressure == level


@pytest.mark.parametrize(("source", "word"), [("ac", "ac"), ("battery", "battery"), ("solar", None)])
def test_power_source_survives_gossip_if_it_is_ac_or_battery(source, word):
    assert to_placement_vitals(to_gossip_vitals({"power_source": source}, 0)).power_source == word


def test_sampled_vitals_round_trip_through_packing():
    packed = to_gossip_vitals(FOUND, reserved_mb=1).pack()
    assert Vitals.unpack(packed) == to_gossip_vitals(FOUND, reserved_mb=1)


def test_oversized_amount_is_clamped_to_the_field_maximum():
    assert Vitals.unpack(to_gossip_vitals({"ram_available_mb": 2**40}, 0).pack()).ram_available_mb == 2**24 - 2


def test_simulated_machine_reports_zero_load_and_the_memory_from_its_labels():
    found = simulated_vitals({"ram_mb": 131072, "gpu_vram_mb": 24564, "region": "us-east"})
    vitals = to_gossip_vitals(found, 0)
    assert (vitals.ram_available_mb, vitals.gpu_vram_free_mb, vitals.load1_centi) == (131072, 24564, 0)
    assert to_gossip_vitals(simulated_vitals({"ram_mb": "plenty", "gpu_vram_mb": True}), 0).ram_available_mb is None


def test_vitals_fields_have_the_same_names_in_detection_gossip_and_placement():
    placed = set(attrs.fields_dict(NodeVitals))
    assert set(attrs.fields_dict(Vitals)) - {"counter"} == placed
    assert placed - set(VITALS) == {"reserved_mb", "pressure"}, "only the agent's own fields are not in the registry"

from __future__ import annotations

import attrs
import pytest
from shoal.gossip.values.errors import WireError
from shoal.gossip.values.vitals import PACKED_BYTES, Vitals, is_significant_change

FULL = Vitals(
    counter=7,
    load1_centi=123,
    cpu_busy_permille=999,
    ram_available_mb=123_456,
    reserved_mb=0,
    gpu_vram_free_mb=24_000,
    gpu_vram_free_total_mb=48_000,
    psi_cpu_some_avg10_centi=10_000,
    psi_memory_some_avg10_centi=1,
    psi_memory_full_avg10_centi=0,
    thermal_max_celsius=71,
    battery_percent=100,
    pressure=3,
    thermal_state=2,
    power_source=1,
)


def test_load_metrics_round_trip_through_30_bytes():
    assert len(FULL.pack()) == PACKED_BYTES == 30
    assert Vitals.unpack(FULL.pack()) == FULL


def test_a_field_with_all_bits_set_means_unknown():
    assert Vitals.unpack(b"\xff" * 30) == Vitals(counter=2**32 - 1)
    assert Vitals(counter=2**32 - 1).pack() == b"\xff" * 30


def test_a_field_of_zero_unpacks_as_zero_and_not_as_unknown():
    assert Vitals.unpack(bytes(30)).ram_available_mb == 0


@pytest.mark.parametrize("field", [f.name for f in attrs.fields(Vitals) if f.name != "counter"])
def test_a_value_out_of_range_is_clamped(field):
    assert getattr(Vitals.unpack(Vitals(**{field: 1 << 40}).pack()), field) > 0
    assert getattr(Vitals.unpack(Vitals(**{field: -5}).pack()), field) == 0


@pytest.mark.parametrize("size", [0, 29, 31])
def test_unpacking_load_metrics_rejects_any_length_other_than_30_bytes(size):
    with pytest.raises(WireError, match="30 bytes"):
        Vitals.unpack(bytes(size))


@pytest.mark.parametrize(
    ("change", "worth"),
    [
        ({}, False),
        ({"counter": 8}, False),
        ({"ram_available_mb": 123_456 - 300}, False),
        ({"ram_available_mb": 100_000}, True),
        ({"load1_centi": 140}, False),
        ({"load1_centi": 180}, True),
        ({"reserved_mb": 1}, True),
        ({"thermal_max_celsius": None}, True),
        ({"power_source": 0}, True),
    ],
)
def test_change_in_load_metrics_is_significant_only_above_a_threshold(change, worth):
    assert is_significant_change(FULL, attrs.evolve(FULL, **change)) is worth

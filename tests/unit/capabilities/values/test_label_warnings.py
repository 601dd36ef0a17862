"""A label that is valid, but probably a mistake, gets a warning."""

import pytest
from shoal.capabilities.values.label_warnings import label_warning


@pytest.mark.parametrize(
    "label", ["disk_mbps=500MB/s", "price=45c", "price=1.2k/month", "usd_per_hour=5/day", "boot_seconds=2 fortnights"]
)
def test_a_unit_that_cannot_be_converted_gets_a_warning(label):
    assert f"the unit in {label} cannot be converted" in label_warning(*label.split("="))


@pytest.mark.parametrize(
    "label", ["uplink_gbps=1000Mb/s", "price=0.45/h", "cost=2eur", "price=free", "latency=12ms", "rack=7a"]
)
def test_label_with_a_convertible_or_suitable_unit_gets_no_warning(label):
    assert label_warning(*label.split("=")) == ""

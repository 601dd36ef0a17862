"""Fixtures that build the nodes of small clusters for placement tests."""

import pytest
from shoal.capabilities import NodeCapabilities
from shoal.placement import NodeRecord, NodeVitals

NOW = 1000.0


def make_node(name, labels=None, *, free=8000, load=0, age=1.0, devices=(), **fields):
    """Returns a `NodeRecord` whose id defaults to its name.

    `free` is the available memory in MiB, `load` is the load average times 100, and `age` is the age of both
    measurements in seconds. With `free=None`, the node has no measurements. With `labels=None`, its labels and devices
    are unknown.
    """
    fields.setdefault("node_id", name)
    known = {"ram_mb": 16000, "ram_limit_mb": 16000, "cpu_usable_milli": 4000, **(labels or {})}
    return NodeRecord(
        name=name,
        addr=f"{name}:7931",
        capabilities=None if labels is None else NodeCapabilities(known, devices),
        vitals=None if free is None else NodeVitals(ram_available_mb=free, load1_centi=load),
        vitals_at=None if free is None else NOW - age,
        **fields,
    )


@pytest.fixture
def node():
    return make_node


@pytest.fixture
def now():
    return NOW

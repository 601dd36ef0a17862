"""Samples this node's *vitals*, such as load and free memory, and converts them to and from their gossiped form.

`daemon/parts` runs the sampling loop, `NodeRecordManager` takes the measurements, and `cluster/section_fields` converts
the vitals received from other nodes.
"""

from collections.abc import Callable, Mapping
from typing import Any

import attrs
import trio

from ...capabilities.values.values import CapValue
from ...capabilities.values.vital_levels import POWER_SOURCES, PRESSURES, THERMAL_STATES, pressure_level
from ...gossip.values.vitals import Vitals
from ...placement.nodes.node_record import NodeVitals

# The interval in seconds between samples of the node's load. The averages of load and pressure change more slowly than
# this.
SAMPLE_SECONDS = 1.0
# These measurements have named levels, and are gossiped as an index into the list of names. All other measurements are
# plain numbers.
_LEVEL_NAMES = {"thermal_state": THERMAL_STATES, "pressure": PRESSURES, "power_source": POWER_SOURCES}
_NUMERIC_FIELDS = tuple(field.name for field in attrs.fields(NodeVitals) if field.name not in _LEVEL_NAMES)


@trio.lowlevel.enable_ki_protection
async def sample_periodically(sample: Callable[[], None], next_wakeup_time: Callable[[float], float]) -> None:
    """Calls `sample` now, and then about once a second. A sample takes less than 1 ms, so it needs no thread.

    Timers are coalesced to save CPU time: `next_wakeup_time` takes the desired delay, and returns a nearby time at
    which the process wakes up anyway.
    """
    while True:
        sample()
        await trio.sleep_until(next_wakeup_time(SAMPLE_SECONDS))


def to_gossip_vitals(samples: Mapping[str, CapValue], reserved_mb: int) -> Vitals:
    """Converts this node's measurements, such as load and free memory, to their gossiped form.

    A missing measurement becomes None.
    """
    pressure = pressure_level(_int_sample_or_none(samples, "psi_memory_some_avg10_centi")) or samples.get("pressure")
    fields: dict[str, Any] = {**samples, "pressure": pressure, "reserved_mb": reserved_mb}
    numbers = {name: _int_sample_or_none(fields, name) for name in _NUMERIC_FIELDS}
    levels = {
        name: level_names.index(fields[name])
        for name, level_names in _LEVEL_NAMES.items()
        if fields.get(name) in level_names
    }
    return Vitals(**numbers, **levels)


def to_placement_vitals(vitals: Vitals) -> NodeVitals:
    """Converts a node's gossiped measurements, such as load and free memory, to the form used for placing work.

    Enumerated values, such as the thermal state, are gossiped as numbers. A number that this release does not know
    becomes None.
    """
    fields: dict[str, Any] = {name: getattr(vitals, name) for name in _NUMERIC_FIELDS}
    for name, level_names in _LEVEL_NAMES.items():
        level = getattr(vitals, name)
        fields[name] = level_names[level] if level is not None and level < len(level_names) else None
    return NodeVitals(**fields)


def simulated_vitals(labels: Mapping[str, CapValue]) -> dict[str, CapValue]:
    """Returns made-up load measurements for a simulated node: it is idle, and all the memory in its labels is free."""
    vitals: dict[str, CapValue] = {
        "load1_centi": 0,
        "cpu_busy_permille": 0,
        "psi_memory_some_avg10_centi": 0,
        "power_source": "ac",
    }
    for vital, label in (("ram_available_mb", "ram_mb"), ("gpu_vram_free_mb", "gpu_vram_mb")):
        amount = labels.get(label)
        if type(amount) is int:
            vitals[vital] = amount
    return vitals


def _int_sample_or_none(samples: Mapping[str, CapValue], key: str) -> int | None:
    value = samples.get(key)
    return value if type(value) is int else None

"""Samples the changing load of this node, and converts it to the vitals that gossip carries.

`daemon/parts` runs the sampling, `NodeRecordManager` measures, and `cluster/section_fields` converts received vitals.
"""

from collections.abc import Callable, Mapping
from typing import Any

import attrs
import trio

from ...capabilities.values.values import CapValue
from ...capabilities.values.vital_levels import POWER_SOURCES, PRESSURES, THERMAL_STATES, pressure_level
from ...gossip.values.vitals import Vitals
from ...placement.nodes.node_record import NodeVitals

# Seconds between two samples. Averages of load and pressure change more slowly.
SAMPLE_SECONDS = 1.0
# Gossip carries the vitals in `_WORDS` as an index into a list of level names. All other vitals are plain numbers.
_WORDS = {"thermal_state": THERMAL_STATES, "pressure": PRESSURES, "power_source": POWER_SOURCES}
_NUMBERS = tuple(field.name for field in attrs.fields(NodeVitals) if field.name not in _WORDS)


@trio.lowlevel.enable_ki_protection
async def sample_periodically(sample: Callable[[], None], next_due: Callable[[float], float]) -> None:
    """Calls `sample` now, and then about once a second. A sample takes less than 1 ms, so it needs no thread.

    `next_due`: converts a delay to a nearby time at which the process wakes up anyway, which saves CPU time.
    """
    while True:
        sample()
        await trio.sleep_until(next_due(SAMPLE_SECONDS))


def to_gossip_vitals(samples: Mapping[str, CapValue], reserved_mb: int) -> Vitals:
    """Converts detected vitals to gossip's fields; missing values become None."""
    pressure = pressure_level(_int_sample(samples, "psi_memory_some_avg10_centi")) or samples.get("pressure")
    fields: dict[str, Any] = {**samples, "pressure": pressure, "reserved_mb": reserved_mb}
    numbers = {name: _int_sample(fields, name) for name in _NUMBERS}
    levels = {name: words.index(fields[name]) for name, words in _WORDS.items() if fields.get(name) in words}
    return Vitals(**numbers, **levels)


def to_placement_vitals(vitals: Vitals) -> NodeVitals:
    """Converts gossip's vitals to those of placement. A level that only newer versions know becomes None."""
    fields: dict[str, Any] = {name: getattr(vitals, name) for name in _NUMBERS}
    for name, words in _WORDS.items():
        level = getattr(vitals, name)
        fields[name] = words[level] if level is not None and level < len(words) else None
    return NodeVitals(**fields)


def simulated_vitals(labels: Mapping[str, CapValue]) -> dict[str, CapValue]:
    """Returns the vitals of a simulated node: an idle machine with the memory in its labels."""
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


def _int_sample(samples: Mapping[str, CapValue], key: str) -> int | None:
    value = samples.get(key)
    return value if type(value) is int else None

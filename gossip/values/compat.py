"""Keeps the names of release 0.1.0 that later releases have replaced. Nothing in shoal uses the old names.

Each public class with such names has one decorator here. All maps lead from the old name to the current name.
"""

import functools
from collections.abc import Mapping
from operator import attrgetter
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)

# Classes that `shoal.gossip` exported under another name.
OLD_CLASS_NAMES = {"Change": "ChangeKind", "Refused": "ConnectionRefused"}

_OLD_VITALS_FIELDS = {
    "available_mib": "ram_available_mb",
    "reserved_mib": "reserved_mb",
    "gpu_best_free_mib": "gpu_vram_free_mb",
    "gpu_total_free_mib": "gpu_vram_free_total_mb",
    "psi_cpu_some_centi": "psi_cpu_some_avg10_centi",
    "psi_memory_some_centi": "psi_memory_some_avg10_centi",
    "psi_memory_full_centi": "psi_memory_full_avg10_centi",
    "thermal_celsius": "thermal_max_celsius",
    "pressure_level": "pressure",
}


def keep_old_node_names(cls: _Class) -> _Class:
    _accept_old_keywords(cls, {"chance": "rng"})
    _add_old_attributes(cls, {"moot": "is_obsolete"})
    return cls


def keep_old_seal_names(cls: _Class) -> _Class:
    _accept_old_keywords(cls, {"chance": "rng"})
    return cls


def keep_old_settings_names(cls: _Class) -> _Class:
    _add_old_attributes(cls, {"most_accusers": "max_accusers"})
    return cls


def keep_old_vitals_names(cls: _Class) -> _Class:
    _accept_old_keywords(cls, _OLD_VITALS_FIELDS)
    _add_old_attributes(cls, _OLD_VITALS_FIELDS)
    return cls


def keep_old_wire_error_names(cls: _Class) -> _Class:
    _accept_old_keywords(cls, {"place": "path", "found": "got"})
    _add_old_attributes(cls, {"place": "path"})
    return cls


def _add_old_attributes(cls: type, new_names: Mapping[str, str]) -> None:
    """Makes each old name read the attribute or method that has replaced it."""
    for old, new in new_names.items():
        member = getattr(cls, new, None)
        setattr(cls, old, member if callable(member) else property(attrgetter(new)))


def _accept_old_keywords(cls: type, new_names: Mapping[str, str]) -> None:
    """Makes the constructor take each old keyword in place of the keyword that has replaced it."""
    constructor = vars(cls)["__init__"]

    @functools.wraps(constructor)
    def renaming(self: object, /, *positional: Any, **named: Any) -> None:
        if not new_names.keys().isdisjoint(named):
            named = {new_names.get(name, name): value for name, value in named.items()}
        constructor(self, *positional, **named)

    cls.__init__ = renaming

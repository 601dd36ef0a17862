"""Warns about values in a request that probably do not mean what the user intends, given the labels of the nodes.

Every query and reservation runs these checks, so they must be fast. They read an index of the labels instead of every
node, and cache their results.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Hashable, Iterator
from typing import NamedTuple

from ...capabilities.requirement.requirement import PlacementRequirement, all_terms
from ...capabilities.requirement.review import review_without_hints
from ...capabilities.requirement.spelling import spelling_cache_key
from ...capabilities.requirement.terms import IsTrue, listed_values
from ...capabilities.values.decimals import fixed_point_ignoring_unit
from ...capabilities.values.devices import DeviceGroup
from ...capabilities.values.forms import Form
from ...capabilities.values.labels import form_of_key, key_suggests_version
from ...capabilities.values.values import CapValue
from ..index.facets import CachedWarnings
from ..index.label_index import LabelIndex
from ..index.view import View
from ..request.options import NO_OPTIONS, Options

# Maximum number of entries in each cache of this module. Programs often repeat a query.
_MAX_CACHE_ENTRIES = 64
# Maximum number of a label's distinct values of one type that are checked. The checks can run in the event loop, and
# are repeated after each change of the label.
_MAX_VALUES_TO_CHECK = 256


class _LabelValues(NamedTuple):
    """The distinct values of a label on all nodes. They are kept apart by type, because `True` equals `1`."""

    bools: frozenset[int]
    ints: frozenset[int]
    texts: frozenset[str]

    @classmethod
    def from_view(cls, view: View, key: str) -> _LabelValues:
        index = _label_index(view, key)
        return cls(index.distinct_values(bool), index.distinct_values(int), index.distinct_values(str))

    def sample(self) -> list[CapValue]:
        """Returns the label's values.

        If one type has more than `_MAX_VALUES_TO_CHECK`, only an evenly spaced selection is kept.
        """
        sample: list[CapValue] = []
        for values in (self.bools, self.ints, self.texts):
            step = math.ceil(len(values) / _MAX_VALUES_TO_CHECK) or 1
            sample += sorted(values)[::step]
        return sample


def value_warnings(view: View, requirement: PlacementRequirement | None, options: Options) -> tuple[str, ...]:
    """Returns warnings about values in a request that probably do not mean what the user intends.

    Every query and placement reports these. `likely_mistake_warnings` adds hints that even a correct request can get.
    """
    # A repeated query passes the same object again. Looking it up by its id avoids hashing it, and further calls.
    cached = view.index.facets.warnings.get(id(requirement))
    if cached is not None:
        warnings = cached.texts
    elif requirement is None:
        warnings = ()
    else:
        warnings = _requirement_warnings(view, requirement)
    if options is NO_OPTIONS:
        return warnings
    for other in (*options.fallbacks, *(preference.requirement for preference in options.prefer)):
        warnings += _requirement_warnings(view, other)
    return tuple(
        dict.fromkeys(
            (*warnings, *ineffective_preference_warnings(view, options), *mixed_label_type_warnings(view, options))
        )
    )


def _requirement_warnings(view: View, requirement: PlacementRequirement) -> tuple[str, ...]:
    """Returns the warnings about the values in one requirement, from the index's cache if possible."""
    index = view.index.facets
    cached = index.warnings.get(requirement)
    # Equal requirements can be spelled differently, and the warnings depend on how the user spelled each term.
    spelling = spelling_cache_key(requirement)
    if cached is not None and cached.spelling == spelling:
        return cached.texts
    labels = tuple((key, _LabelValues.from_view(view, key)) for key in requirement.label_keys)
    device_lists = tuple(index.masks_by_devices()) if requirement.joint else ()
    warnings = _review_requirement(requirement, spelling, labels, device_lists)
    if len(index.warnings) >= 2 * _MAX_CACHE_ENTRIES:
        index.warnings.clear()
    # The entry keeps the requirement alive, so no other object can get its id.
    index.warnings[requirement] = index.warnings[id(requirement)] = CachedWarnings(requirement, spelling, warnings)
    return warnings


# This is a second cache, behind the one in `Facets`, which is cleared when any label changes. Entries here
# stay valid as long as the labels that the requirement mentions keep their values.
@functools.lru_cache(_MAX_CACHE_ENTRIES)
def _review_requirement(
    requirement: PlacementRequirement,
    _spelling: Hashable,
    labels: tuple[tuple[str, _LabelValues], ...],
    device_lists: tuple[tuple[DeviceGroup, ...], ...],
) -> tuple[str, ...]:
    values = {key: label.sample() for key, label in labels}
    devices = (group for groups in device_lists for group in groups)
    return tuple(map(str, review_without_hints(requirement, values, devices)))


def ineffective_preference_warnings(view: View, options: Options) -> Iterator[str]:
    """Yields a warning for each preference that cannot do what the user probably wants.

    For example, preferring `gpu_vram_mb` does not favour more memory, and preferring a misspelt node favours none.
    """
    for preference in options.prefer:
        terms = preference.requirement.constraints
        # A preference that is a bare key only tests whether the label is set and is not 0.
        if len(terms) == 1 and isinstance(terms[0], IsTrue):
            key = terms[0].key
            values = _LabelValues.from_view(view, key)
            is_unknown_label = not any(values)
            if _has_several_numeric_values(key, values):
                yield f"the preference {key} holds for every value but 0, so it does not rank nodes; add a bound"
            elif is_unknown_label and _is_node_name(view, key):
                yield f"no known node has {key}; did you mean node.name={key}?"
        if "node.name" in preference.requirement.node_keys:
            name_terms = (term for term in all_terms(terms) if term.key == "node.name")
            names = (str(value) for term in name_terms for value in listed_values(term))
            for name in names:
                if not _is_node_name(view, name):
                    yield f"a preference names {name!r}, but no known node has that name"


@functools.lru_cache(_MAX_CACHE_ENTRIES)
def _has_several_numeric_values(key: str, label: _LabelValues) -> bool:
    """Returns True if the nodes have at least two different nonzero numbers for this label.

    Returns False for a version label, because a preference for `cuda` means "has CUDA", and not "has a higher version".
    """
    if key_suggests_version(key) or form_of_key(key) in (Form.VERSION, Form.HUNDREDS):
        return False
    return len(set(filter(None, map(fixed_point_ignoring_unit, label.sample())))) > 1


def _is_node_name(view: View, name: str) -> bool:
    return any(node.name == name for node in view.matching(name))


def mixed_label_type_warnings(view: View, options: Options) -> Iterator[str]:
    """Yields a warning if a label's value has different types on two nodes, such as the integer 7 and the string "7".

    Placement rules such as `spread` treat those as different values, for example as two different racks.
    """
    for label in options.labels_needed:
        index = _label_index(view, label)
        texts = index.distinct_values(str)
        if texts and (twins := [number for number in index.distinct_values(int) if str(number) in texts]):
            both = f'{label}={min(twins)} and {label}="{min(twins)}"'
            yield f"placement rules take {both} for different values; use one type on all nodes"


def _label_index(view: View, label: str) -> LabelIndex:
    return view.index.facets.index_for_label(label, LabelIndex.build)

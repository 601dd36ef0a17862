"""Rewrites the `to_wire()` lists in a call for an agent before 0.16, which knows no terms for measures and series.

Such an agent takes the text of the same requirement, and reads it as it always has.
"""

from __future__ import annotations

from typing import Any

from ..late_imports import imported


def with_texts(value: Any) -> Any:
    """Returns a call's `task` or `options`, with text in place of each list that has such a term."""
    if not hasattr(value, "keys"):
        return value
    fields = dict(value)
    if "requirement" in fields:
        fields["requirement"] = _text(fields["requirement"])
    if type(fields.get("fallbacks")) is list:
        fields["fallbacks"] = [_text(fallback) for fallback in fields["fallbacks"]]
    if type(fields.get("prefer")) is list:
        fields["prefer"] = [_text(with_texts(preference)) for preference in fields["prefer"]]
    return fields


def _text(requirement: Any) -> Any:
    if type(requirement) not in (list, tuple) or "by_form" not in repr(requirement):
        return requirement
    library = imported("shoal.capabilities")
    try:
        return str(library.PlacementRequirement.from_wire(requirement))
    except library.CapabilityError:  # the agent reports it
        return requirement

"""Converts serialised requirements (the lists that `to_wire()` returns) back to text, for agents before 0.16.

Since 0.16, a condition such as `price<=0.5` or `nvidia_driver=535` is serialised as a `FormTerm`, which older agents
cannot read. Those agents do accept the same condition as text, and interpret it by the rules of their own release.
"""

from __future__ import annotations

from typing import Any

from ..late_imports import lazy_import


def with_texts(value: Any) -> Any:
    """Returns a call's `task` or `options`, with each requirement that contains a `FormTerm` converted to text."""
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
    library = lazy_import("shoal.capabilities")
    try:
        return str(library.PlacementRequirement.from_wire(requirement))
    except library.CapabilityError:  # send an invalid list unchanged, so that the agent reports the error
        return requirement

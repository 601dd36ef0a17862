"""Converts serialised requirements (the lists that `to_wire()` returns) back to text, for older agents.

Since shoal 0.16, a condition such as `price<=0.5` or `nvidia_driver=535` is serialised as a `FormTerm`, which older
agents cannot read. Those agents do accept the same condition as text, and interpret it by the rules of their own
release.
"""

from __future__ import annotations

from typing import Any

from ..late_imports import lazy_import


def convert_new_requirements_to_text(task_or_options: Any) -> Any:
    """Returns a call's `task` or `options` with the requirements in a form that agents before shoal 0.16 can read.

    shoal 0.16 changed how conditions such as `price<=0.5` are serialised. Older agents still understand those
    conditions as text, so each affected requirement is converted to text.
    """
    if not hasattr(task_or_options, "keys"):
        return task_or_options
    fields = dict(task_or_options)
    if "requirement" in fields:
        fields["requirement"] = _requirement_to_text_if_unreadable_by_old_agents(fields["requirement"])
    if type(fields.get("fallbacks")) is list:
        fields["fallbacks"] = [
            _requirement_to_text_if_unreadable_by_old_agents(fallback) for fallback in fields["fallbacks"]
        ]
    if type(fields.get("prefer")) is list:
        fields["prefer"] = [
            _requirement_to_text_if_unreadable_by_old_agents(convert_new_requirements_to_text(preference))
            for preference in fields["prefer"]
        ]
    return fields


def _requirement_to_text_if_unreadable_by_old_agents(requirement: Any) -> Any:
    if type(requirement) not in (list, tuple) or "by_form" not in repr(requirement):
        return requirement
    capabilities = lazy_import("shoal.capabilities")
    try:
        return str(capabilities.PlacementRequirement.from_wire(requirement))
    # Send an invalid requirement unchanged, so that the agent reports the error.
    except capabilities.CapabilityError:
        return requirement

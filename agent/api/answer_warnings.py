"""Warns the user about values in a node filter expression (a requirement) that are probably mistakes.

This is a separate module so that an agent does not load the code for these checks before its first query. Only the
modules in `calls/` import it.
"""

from __future__ import annotations

from ...capabilities.requirement.requirement import PlacementRequirement
from ...placement.explain.value_warnings import value_warnings
from ...placement.index.view import View
from ...placement.request.options import NO_OPTIONS
from ..protocol.frames import Answer


def with_value_warnings(response: Answer, view: View, requirement: PlacementRequirement) -> Answer:
    """Returns the response with warnings added about likely mistakes in `requirement`, the user's node filter.

    The warnings go into two fields. `warnings` has them together with all other warnings. `value_warnings` has only
    these warnings, for client methods that return a plain list and so must log them instead.
    """
    texts = value_warnings(view, requirement, NO_OPTIONS)
    if not texts:
        return response
    warnings = dict.fromkeys((*texts, *response.get("warnings", ())))
    return {**response, "warnings": list(warnings), "value_warnings": list(texts)}

"""Adds warnings to a response about values in a requirement that probably do not mean what the user intends.

Only the modules in `calls/` import this module. It loads the code that reviews requirements, which an agent does not
need until it gets a query.
"""

from __future__ import annotations

from ...capabilities.requirement.requirement import PlacementRequirement
from ...placement.explain.value_warnings import value_warnings
from ...placement.index.view import View
from ...placement.request.options import NO_OPTIONS
from ..protocol.frames import Answer


def with_value_warnings(response: Answer, view: View, requirement: PlacementRequirement) -> Answer:
    """Returns the response with warnings about values in the requirement that are probably mistakes.

    The warnings go into the field `warnings`, and also into a separate field, `value_warnings`. The client library logs
    that separate field if its own return value, such as a list, has no place for warnings.
    """
    texts = value_warnings(view, requirement, NO_OPTIONS)
    if not texts:
        return response
    warnings = dict.fromkeys((*texts, *response.get("warnings", ())))
    return {**response, "warnings": list(warnings), "value_warnings": list(texts)}

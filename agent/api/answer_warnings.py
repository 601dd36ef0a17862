"""Adds the value warnings of a requirement to an answer.

Only calls import this module. It loads the review of requirements, which an agent without queries does not need.
"""

from __future__ import annotations

from ...capabilities.requirement.requirement import PlacementRequirement
from ...placement.explain.value_warnings import value_warnings
from ...placement.index.view import View
from ...placement.request.options import NO_OPTIONS
from ..protocol.frames import Answer


def with_value_warnings(answer: Answer, view: View, requirement: PlacementRequirement) -> Answer:
    """Returns the answer with the value warnings of the requirement, if there are any.

    They are added to `warnings`, and also form the field `value_warnings`, which a client logs if its result is a list.
    """
    texts = value_warnings(view, requirement, NO_OPTIONS)
    if not texts:
        return answer
    warnings = dict.fromkeys((*texts, *answer.get("warnings", ())))
    return {**answer, "warnings": list(warnings), "value_warnings": list(texts)}

"""Warns if a caller tries to filter nodes with a query's `labels` argument, which only chooses the labels to show."""

from collections.abc import Collection, Mapping
from typing import cast

HOW_TO_SELECT = "select nodes with require='KEY=VALUE' (in HTTP: requirement)"
LABELS_SELECT_NO_NODES = f"the argument labels selects no nodes, only the labels that the answer shows; {HOW_TO_SELECT}"
# Characters that occur in a requirement or a JSON map, but never in a label key.
_CONDITION_CHARACTERS = frozenset("=<>!(:")


def labels_argument_warnings(labels: object) -> tuple[str, ...]:
    """Returns a warning if the argument `labels` of a query looks like a condition: a map, or a key like `rack=b`."""
    # Check only collections. Checking an iterator would consume it, and leave no labels for the query.
    if isinstance(labels, bool) or not isinstance(labels, Collection):
        return ()
    is_map = isinstance(labels, Mapping)
    if any(is_map or _CONDITION_CHARACTERS.intersection(str(key)) for key in cast("Collection[object]", labels)):
        return (LABELS_SELECT_NO_NODES,)
    return ()

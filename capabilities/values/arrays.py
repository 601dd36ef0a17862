"""Lets a program pass a numpy array or a pandas column where shoal takes a list."""

from collections.abc import Collection
from typing import TypeVar, cast

_Given = TypeVar("_Given")


def array_as_tuple(given: _Given) -> _Given:
    """Returns the items of an array as a tuple, and any other value unchanged.

    `if items:` raises for an array, or tests its only item. Lists and sets have no `__bool__`, and are not copied.
    """
    if hasattr(given, "__bool__") and isinstance(given, Collection):
        return cast("_Given", tuple(cast("Collection[object]", given)))
    return given

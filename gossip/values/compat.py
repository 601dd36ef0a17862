"""Keeps the names of the first release beside the ones that replaced them. Nothing in shoal uses the old ones."""

import functools
from collections.abc import Callable
from operator import attrgetter
from typing import Any, TypeVar

_Class = TypeVar("_Class", bound=type)


def old_attributes(**new_names: str) -> Callable[[_Class], _Class]:
    """Returns a class decorator after which `OLD` reads the attribute or method `NEW`, for each `OLD="NEW"`."""

    def add(kind: _Class) -> _Class:
        for old, new in new_names.items():
            member = getattr(kind, new, None)
            setattr(kind, old, member if callable(member) else property(attrgetter(new)))
        return kind

    return add


def old_arguments(**new_names: str) -> Callable[[_Class], _Class]:
    """Returns a class decorator after which the constructor takes the keyword `OLD` for `NEW`, for each `OLD="NEW"`."""

    def add(kind: _Class) -> _Class:
        constructor = vars(kind)["__init__"]

        @functools.wraps(constructor)
        def renaming(self: object, /, *positional: Any, **named: Any) -> None:
            if not new_names.keys().isdisjoint(named):
                named = {new_names.get(name, name): value for name, value in named.items()}
            constructor(self, *positional, **named)

        kind.__init__ = renaming
        return kind

    return add

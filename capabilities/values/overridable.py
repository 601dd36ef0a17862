"""A property that can be added to a released class. Clients and `placement` share it; this is their lowest layer."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    # Type checkers know that this decorator allows an assignment.
    from functools import cached_property as overridable_property
else:

    class overridable_property:  # noqa: N801 - a decorator, like `property`
        """A property without `__set__`, so that a program's subclass can still assign an attribute of the same name.

        `cached_property` allows that too, but it needs a `__dict__`, and adds to the pickles of its instances.
        """

        def __init__(self, read: Callable[[Any], object]) -> None:
            self._read = read
            self.__doc__ = read.__doc__

        def __get__(self, instance: object, owner: type | None = None) -> object:
            if instance is None:
                return self
            return self._read(instance)


__all__ = ["overridable_property"]

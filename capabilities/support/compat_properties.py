"""A property that can be added to a released class. Clients and `placement` share it; this is their lowest layer."""

from __future__ import annotations

import contextlib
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

        def __set_name__(self, home: type, name: str) -> None:
            self._home = home
            self._name = name

        def __get__(self, instance: object, owner: type) -> object:
            if instance is None:
                if self._name in owner.__annotations__:  # a dataclass would take this property for the field's default
                    raise AttributeError(self._name)
                return self
            if owner is not self._home:
                # A subclass may get its own attribute from a later base class, or from `__getattr__`.
                with contextlib.suppress(AttributeError):
                    return getattr(super(self._home, instance), self._name)
                with contextlib.suppress(AttributeError, KeyError):
                    return owner.__getattr__(instance, self._name)
            return self._read(instance)


__all__ = ["overridable_property"]

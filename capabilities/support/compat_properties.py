"""Defines a property that can be added to a released class without breaking the subclasses in users' programs.

A program that was written before the property existed may use the same name for an attribute of its own subclass:

    property                                   programs written for
    `host` of `Node` and of `NodeFacts`        0.13 or earlier
    `Node.only_for`, `Decision.warnings`       0.14 or earlier

The module is here because both the client and `placement` may import this package.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    # Type checkers see `cached_property` instead, because they know that it allows assignment to the attribute.
    from functools import cached_property as overridable_property
else:

    class overridable_property:  # noqa: N801 - the name is in lower case because this is a decorator, like `property`
        """A property without `__set__`, so that a program's subclass can still assign an attribute of the same name.

        `cached_property` allows that too, but it needs a `__dict__`, and its cached value would end up in pickles.
        """

        def __init__(self, read: Callable[[Any], object]) -> None:
            self._read = read
            self.__doc__ = read.__doc__

        def __set_name__(self, home: type, name: str) -> None:
            self._home = home
            self._name = name

        def __get__(self, instance: object, owner: type) -> object:
            """Returns the property's value, unless a program's subclass has its own attribute of the same name."""
            if instance is None:
                # Hide the property from a subclass that declares a field of the same name. `@dataclass` reads each
                # field's default from the class, and would otherwise use this property object as the default.
                if self._name in owner.__annotations__:
                    raise AttributeError(self._name)
                return self
            if owner is not self._home:
                # A user's subclass may already provide this name, through another base class or through `__getattr__`.
                # This property would hide that value, so look for it first.
                with contextlib.suppress(AttributeError):
                    return getattr(super(self._home, instance), self._name)
                with contextlib.suppress(AttributeError, KeyError):
                    return owner.__getattr__(instance, self._name)
            return self._read(instance)


__all__ = ["overridable_property"]

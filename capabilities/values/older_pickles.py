"""Lets an attrs class with slots gain fields, and still load the pickles of earlier releases."""

from typing import Any, TypeVar

import attrs

Class = TypeVar("Class", bound=type)


def loads_older_pickles(kind: Class) -> Class:
    """Gives each field that a pickle lacks its default. attrs would leave the slot empty, so that reading it fails."""
    generated: Any = kind
    restore = generated.__setstate__
    factory: Any = attrs.Factory
    defaults = {
        field.name: field.default
        for field in attrs.fields(generated)
        if field.default is not attrs.NOTHING and not isinstance(field.default, factory)
    }

    def restore_with_defaults(self: object, state: dict[str, object]) -> None:
        restore(self, defaults | state)

    generated.__setstate__ = restore_with_defaults
    return kind

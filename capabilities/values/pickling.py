"""Pickles and deep copies of attrs classes that hold read-only maps or a cache, or that have gained fields.

Python cannot pickle a `MappingProxyType`, and an entry in `copyreg` would change that for the whole host program. So
such a field travels as a dict. The state keeps the form that attrs gives it, a dict by field name, and names no code.
So other releases read these pickles, and this release reads theirs.
"""

from types import MappingProxyType
from typing import Any, TypeVar

import attrs

_Class = TypeVar("_Class", bound=type)
# The state's key for the names of the read-only maps. attrs ignores a key that is no field.
_READ_ONLY = "read-only"
# The field in which a value caches what callers compute from it. The keys and values are often local to the process.
_CACHE = "derived"


def picklable(kind: _Class) -> _Class:
    """Decorates an attrs class with slots. A field that an older release's pickle lacks gets its default."""
    setattr(kind, "__getstate__", _state_of)  # noqa: B010 - type checkers refuse to assign a method
    setattr(kind, "__setstate__", _restore)  # noqa: B010
    return kind


def _state_of(value: Any) -> dict[str, Any]:
    state: dict[str, Any] = attrs.asdict(value, recurse=False)
    read_only = [name for name, field in state.items() if isinstance(field, MappingProxyType)]
    for name in read_only:
        state[name] = dict(state[name])
    if _CACHE in state:
        state[_CACHE] = {}
    state[_READ_ONLY] = read_only
    return state


def _restore(value: Any, state: dict[str, Any]) -> None:
    for field in attrs.fields(value.__class__):
        if field.name in state.get(_READ_ONLY, ()):
            restored = MappingProxyType[Any, Any](state[field.name])
        elif field.name in state:
            restored = state[field.name]
        elif hasattr(field.default, "factory"):
            restored = field.default.factory()
        else:
            restored = field.default
        object.__setattr__(value, field.name, restored)

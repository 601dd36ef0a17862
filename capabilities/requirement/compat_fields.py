"""Keeps the attributes `value`, `bound` and `version` working on parsed conditions such as `price<0.5`.

Releases before 0.16 return an `Equals`, `MaxInt`, `MinVersion` or similar term where the parser now returns a
`FormTerm`. Programs written for them read `value`, `bound` and `version`. The field `values` of a list is
`FormTerm.values`.
"""

from typing import Protocol

from ..values.values import CapValue
from .faults import BOUND_SIGNS


class _HasOperatorAndValues(Protocol):
    """The attributes of `FormTerm` that `LegacyTermFields` reads. Importing `FormTerm` would be an import cycle."""

    @property
    def sign(self) -> str: ...

    @property
    def values(self) -> tuple[CapValue, ...]: ...


class LegacyTermFields:
    """A mixin that gives `FormTerm` the fields that programs written for releases before 0.16 read.

    Each property raises AttributeError if the term that those releases parse from the same text lacks the field.
    """

    __slots__ = ()

    @property
    def value(self: _HasOperatorAndValues) -> CapValue:
        if self.sign not in ("=", "!="):
            raise AttributeError(f"a term with {self.sign} has no single value")
        return self.values[0]

    @property
    def bound(self: _HasOperatorAndValues) -> int:
        """Returns the inclusive bound of a comparison with a whole number, such as 7 for `<8`."""
        number = self.values[0]
        if self.sign not in BOUND_SIGNS or isinstance(number, str):
            raise AttributeError("only a comparison with a whole number has a bound")
        return number + {">": 1, "<": -1}.get(self.sign, 0)

    @property
    def version(self: _HasOperatorAndValues) -> str:
        text = self.values[0]
        if self.sign not in BOUND_SIGNS or not isinstance(text, str):
            raise AttributeError("only a comparison with a decimal has a version")
        return text

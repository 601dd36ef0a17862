"""Translates selectors on the labels of NVIDIA's GPU feature discovery, which splits each version into several keys.

`nvidia.com/gpu.compute.major>7` becomes `gpu_compute_capability>=8.0`. As in Kubernetes, a node without the label
satisfies only `!key`, `!=` and `notin`.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby
from typing import NamedTuple

from ..requirement.form_terms import FormTerm, Unquoted
from ..requirement.patterns import Glob
from ..requirement.terms import AnyOf, Constraint, HasLabel, MaxInt, MinInt, Not, OneOf, negate_terms
from ..values.amounts import AmountError
from ..values.devices import NVIDIA_FAMILIES, nvidia_family
from ..values.errors import short_repr
from ..values.synonyms import NVIDIA_PREFIX

_COMPUTE, _DRIVER = "gpu_compute_capability", "nvidia_driver"
# The compute capabilities from 2.0 to 29.99, as the label stores them. NVML supports no older GPU.
_CAPABILITIES = range(200, 3000)
_MAX_DIGITS = 9
_FAMILY, _MAJOR, _MINOR = (f"{NVIDIA_PREFIX}gpu.{name}" for name in ("family", "compute.major", "compute.minor"))
# Maps NVIDIA's keys, the deprecated ones too, to their part of the driver's version.
_PART_BY_DRIVER_KEY = {
    **{f"{NVIDIA_PREFIX}cuda.driver-version.{part}": part for part in ("major", "minor", "revision", "full")},
    **{f"{NVIDIA_PREFIX}cuda.driver.{part}": part for part in ("major", "minor")},
    f"{NVIDIA_PREFIX}cuda.driver.rev": "revision",
}
TRANSLATED_KEYS = frozenset((_FAMILY, _MAJOR, _MINOR, *_PART_BY_DRIVER_KEY))


class SelectorTerm(NamedTuple):
    """One term of a selector. `operator` is `exists`, `in`, `>` or `<`; `!key` and `notin` are negations of those."""

    key: str
    operator: str
    values: Sequence[str] = ()
    is_negated: bool = False

    def names(self, label: str) -> bool:
        """Returns True if a node with this value satisfies the comparison or the list, before any negation."""
        if self.operator == "in":
            return label in self.values
        bound = int(self.values[0])
        return int(label) > bound if self.operator == ">" else int(label) < bound


def _check_term(term: SelectorTerm) -> None:
    """Raises AmountError for a value that the label never has, or for a comparison that shoal cannot translate."""
    key, part = term.key, _PART_BY_DRIVER_KEY.get(term.key)
    example = f"{_DRIVER}>=550.54" if part else f"{_COMPUTE}>=8.6"
    if term.operator in (">", "<") and (key == _FAMILY or part not in (None, "major")):
        raise AmountError(problem=f"shoal cannot order {key}", hint=f"write a requirement such as {example}")
    for value in term.values:
        if key == _FAMILY and value not in NVIDIA_FAMILIES.values():
            hint = "the families are " + ", ".join(dict.fromkeys(NVIDIA_FAMILIES.values()))
            raise AmountError(problem=f"{key} is never {short_repr(value)}", hint=hint)
        if key != _FAMILY and part != "full" and not (value.isdecimal() and len(value) <= _MAX_DIGITS):
            problem = f"expected a whole number for {key}, got {short_repr(value)}"
            raise AmountError(problem=problem, hint=f"write a requirement such as {example}")


def translate(term: SelectorTerm) -> list[Constraint]:
    """Returns terms about shoal's own labels that mean the same. Raises AmountError if there are none."""
    _check_term(term)
    if term.operator == "exists":
        positive: list[Constraint] = [HasLabel(_DRIVER if term.key in _PART_BY_DRIVER_KEY else _COMPUTE)]
    elif term.key in _PART_BY_DRIVER_KEY:
        positive = [_driver_term(term)]
    else:
        positive = _minor_terms(term) if term.key == _MINOR else _capability_ranges(term)
    return negate_terms(positive) if term.is_negated else positive


def _capability_ranges(term: SelectorTerm) -> list[Constraint]:
    """Translates a term about the major number or the family, and ignores its negation."""

    def is_named(capability: int) -> bool:
        if term.key == _MAJOR:
            return term.names(str(capability // 100))
        return term.names(nvidia_family(capability))

    return _any_of([_range_terms(list(run)) for named, run in groupby(_CAPABILITIES, is_named) if named])


def _range_terms(run: Sequence[int]) -> list[Constraint]:
    lower: list[Constraint] = [] if run[0] == _CAPABILITIES[0] else [MinInt(_COMPUTE, run[0])]
    upper: list[Constraint] = [] if run[-1] == _CAPABILITIES[-1] else [MaxInt(_COMPUTE, run[-1])]
    return lower + upper or [HasLabel(_COMPUTE)]


def _minor_terms(term: SelectorTerm) -> list[Constraint]:
    """Translates a term about the minor number into patterns such as `*.6`, and ignores its negation."""
    patterns = {minor: Glob(_COMPUTE, f"*.{minor}") for minor in map(str, range(100))}
    if term.operator == ">":
        return [HasLabel(_COMPUTE), *(Not(glob) for minor, glob in patterns.items() if not term.names(minor))]
    return _any_of([[glob] for minor, glob in patterns.items() if term.names(minor)])


def _any_of(alternatives: Sequence[list[Constraint]]) -> list[Constraint]:
    if not alternatives:
        hint = f"write a requirement such as {_COMPUTE}>=8.6"
        raise AmountError(problem="no GPU has such a compute capability", hint=hint)
    return alternatives[0] if len(alternatives) == 1 else [AnyOf(alternatives)]


def _driver_term(term: SelectorTerm) -> Constraint:
    """Translates a term about the driver's version, such as 550.54.14, and ignores its negation."""
    part = _PART_BY_DRIVER_KEY[term.key]
    if part == "major":
        return FormTerm(_DRIVER, term.operator, map(Unquoted, term.values))
    if part == "full":
        return OneOf(_DRIVER, term.values)
    if part == "revision":
        return AnyOf([Glob(_DRIVER, f"*.*.{value}")] for value in term.values)
    with_revision = [[Glob(_DRIVER, f"*.{value}.*")] for value in term.values]
    without = [[Glob(_DRIVER, f"*.{value}"), Not(Glob(_DRIVER, "*.*.*"))] for value in term.values]
    return AnyOf([*with_revision, *without])

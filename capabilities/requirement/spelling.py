"""Tells apart requirements that are equal, but were typed differently and so get different warnings.

Examples are `app>=1.9` and `app>=v1.9`, `ram_mb>=128` and `ram_mb>=128MiB`, and `cuda!=12` and `cuda!=12.0`.
"""

from collections.abc import Hashable, Iterable

from .faults import bare_majors
from .misreadings import may_be_decimal
from .requirement import PlacementRequirement, all_terms
from .terms import AnyOf, Constraint, Devices, MinInt, Not, without_not
from .versions import VersionBound


def spelling_cache_key(requirement: PlacementRequirement) -> tuple[Hashable, ...]:
    """Returns what `review` knows about how each term was typed. A cache of warnings needs it in its key."""
    return _term_spellings(requirement.constraints)


def has_ambiguous_version(requirement: PlacementRequirement) -> bool:
    """Returns True if a version was typed in a form that `review` may warn about, and that `str()` does not keep."""
    for term in map(without_not, all_terms(requirement.constraints)):
        if bare_majors(term) or (isinstance(term, VersionBound) and term.is_bare and may_be_decimal(term.key)):
            return True
    return False


def _term_spellings(constraints: Iterable[Constraint]) -> tuple[Hashable, ...]:
    spellings: list[Hashable] = []
    for term in constraints:
        match term:
            case MinInt():
                spellings.append((term.has_unit, bare_majors(term)))
            case VersionBound():
                spellings.append(term.is_bare)
            case Not():
                spellings += _term_spellings([term.term])
            case Devices():
                spellings += _term_spellings(term.where)
            case AnyOf():
                spellings += map(_term_spellings, term.alternatives)
            case _:
                spellings.append(bare_majors(term))
    return tuple(spellings)

"""Tells apart requirements that are equal, but were typed differently and so get different warnings.

Examples are `app>=1.9` and `app>=v1.9`, `ram_mb>=128` and `ram_mb>=128MiB`, and `cuda!=12` and `cuda!=12.0`.
"""

from collections.abc import Hashable, Iterable

from .faults import major_only_versions
from .misreadings import label_may_hold_decimals
from .requirement import PlacementRequirement, all_terms
from .terms import AnyOf, Constraint, Devices, MinInt, Not, unwrap_negation
from .versions import VersionBound


def spelling_cache_key(requirement: PlacementRequirement) -> tuple[Hashable, ...]:
    """Returns the details of how each term was typed, such as whether a size had a unit.

    Equal requirements can differ in these details and get different warnings, so a cache of warnings must include the
    details in its key.
    """
    return _notation_details_of_terms(requirement.constraints)


def has_ambiguous_version(requirement: PlacementRequirement) -> bool:
    """Returns True if a version was typed ambiguously, as in `cuda!=12` or `app>=1.9`.

    `review` may warn about such a spelling, but `str(requirement)` does not preserve it.
    """
    for term in map(unwrap_negation, all_terms(requirement.constraints)):
        if major_only_versions(term) or (
            isinstance(term, VersionBound) and term.is_bare and label_may_hold_decimals(term.key)
        ):
            return True
    return False


def _notation_details_of_terms(constraints: Iterable[Constraint]) -> tuple[Hashable, ...]:
    """Returns how each term was typed: with a unit, without a `v`, or with a major version but no minor one."""
    spellings: list[Hashable] = []
    for term in constraints:
        match term:
            case MinInt():
                spellings.append((term.has_unit, major_only_versions(term)))
            case VersionBound():
                spellings.append(term.is_bare)
            case Not():
                spellings += _notation_details_of_terms([term.term])
            case Devices():
                spellings += _notation_details_of_terms(term.where)
            case AnyOf():
                spellings += map(_notation_details_of_terms, term.alternatives)
            case _:
                spellings.append(major_only_versions(term))
    return tuple(spellings)

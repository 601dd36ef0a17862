"""Finds values that are plainly not what the user meant: a size in the wrong unit, or a version in the wrong encoding.

`review` reports these values along with its other warnings.
"""

from collections.abc import Iterable, Iterator, Sequence

from ..values.decimals import fixed_point_ignoring_unit, unit_suffix
from ..values.forms import Form
from ..values.labels import form_of_key
from ..values.units import (
    has_unconvertible_unit,
    parse_currency_and_period,
    unit_contradicts_key,
    unit_if_unconvertible,
)
from ..values.values import BARE_DEMAND_MB, BARE_MB, CapValue
from .faults import major_only_versions
from .form_terms import FormTerm
from .format import format_term, lookup_label_or_device_field, value_format_of
from .impossible_values import ValueWarning
from .misreadings import find_term_differing_from_intent
from .numbers import NumberTerm
from .terms import Constraint, MaxInt, MinInt, SingleKeyTerm, listed_values, unwrap_negation
from .versions import MaxVersion

# NVIDIA's compute capabilities (GPU generations) are far below 30. A user who writes 30 or more has probably left out
# the decimal point, as in 86 for 8.6.
_MIN_IMPOSSIBLE_COMPUTE_MAJOR = 30
# A CUDA value of at least this number was probably copied from CUDA's headers, which write 12.4 as 12040. Smaller
# values get no warning, because `cuda<99` is a valid way to say "any version".
_MIN_CUDA_HEADER_VALUE = 10_000
# A version such as 12.4 is stored as the Int `100 * major + minor`.
_HUNDRED = 100


def warn_of_ints_in_wrong_unit(term: Constraint, *, in_device: bool) -> Iterator[ValueWarning]:
    """Yields a warning for each Int of the term that was probably meant in another unit or encoding."""
    form = value_format_of(term.key, lookup_label_or_device_field(term.key, in_device=in_device))
    if form is Form.MEBIBYTES:
        yield from _warn_of_size_without_unit(term, in_device=in_device)
    elif form is Form.HUNDREDS:
        yield from _warn_of_implausible_version_ints(unwrap_negation(term))


def _warn_of_size_without_unit(term: Constraint, *, in_device: bool) -> Iterator[ValueWarning]:
    """Yields a warning if a size probably lacks its unit: `ram_mb>=4` asks for 4 MiB, not 4 GB.

    `>=1` gets no warning, because it is the usual way to ask for any amount.
    """
    if not isinstance(term, MinInt) or term.has_unit:
        return
    # Swap and user-defined sizes can really be small, so they get a lower warning threshold. Other sizes cannot: no
    # machine or GPU has only 128 MiB.
    may_be_small = term.key == "swap_mb" or lookup_label_or_device_field(term.key, in_device=in_device) is None
    if 1 < term.bound < (BARE_MB if may_be_small else BARE_DEMAND_MB):
        written = format_term(term, in_device=in_device)
        # Suggest GB and not GiB, because a card that is sold as 24 GB has a little less than 24 GiB.
        yield ValueWarning(f"{written} means {term.bound} MiB; write {term.key}>={term.bound}GB for GB")


def _warn_of_implausible_version_ints(term: Constraint) -> Iterator[ValueWarning]:
    """Yields a warning for each Int that is too small or too large for a version stored as `100 * major + minor`."""
    key, numbers, sign = term.key, listed_values(term), " "
    # Show a bound together with its operator. The parser stores `<130` as `<=129`, so a warning that quoted only 129
    # would show a number that the user never typed.
    if isinstance(term, (MinInt, MaxInt)):
        numbers = (term.bound,)
        sign = ">=" if isinstance(term, MinInt) else "<="
    for number in (number for number in numbers if type(number) is int):
        # Recover the number that the user typed: the parser has turned `<90` into `<=89.99`, and `<1` into `<=0.99`.
        typed = number + 1 if isinstance(term, MaxInt) and number % _HUNDRED == _HUNDRED - 1 else number
        major = typed // _HUNDRED
        # The user probably copied a name such as PyTorch's `cu130` or NVIDIA's `sm_120`, which mean 13.0 and 12.0.
        if number // _HUNDRED == 1:
            yield ValueWarning(f"{key}{sign}{number} means version 1.{number % _HUNDRED}", f"{key}{sign}{number / 10}")
        elif 1 < typed < _HUNDRED:
            # An integer from the Python API or a selector is read as `100 * major + minor`, so 89 means version 0.89.
            yield ValueWarning(f"the Int {number} means version 0.{number} of {key}; version 8.9 is the Int 809")
        elif key == "cuda" and typed >= _MIN_CUDA_HEADER_VALUE:
            yield ValueWarning(
                f"cuda{sign}{number} means version {Form.HUNDREDS.format_value(number)}; write it as in cuda>=12.4"
            )
        elif key != "cuda" and _MIN_IMPOSSIBLE_COMPUTE_MAJOR <= major < _HUNDRED:
            yield ValueWarning(f"there is no compute capability {major}", str(major / 10))


def warn_of_major_only_version(term: Constraint, known: Sequence[CapValue]) -> Iterator[ValueWarning]:
    """Yields a warning about `cuda!=12`, where 12 means exactly 12.0, if a node has a later version such as 12.2."""
    key = term.key
    for major in major_only_versions(unwrap_negation(term)):
        series = range(_HUNDRED * major + 1, _HUNDRED * (major + 1))
        if later := [value for value in known if isinstance(value, int) and value in series]:
            yield ValueWarning(
                f"{major} means only {key} {major}.0, not {Form.HUNDREDS.format_value(min(later))};"
                f" for the whole series, compare with {key}>={major} and {key}<{major + 1}"
            )


def warn_of_unconvertible_term_unit(term: FormTerm, known: Sequence[CapValue]) -> Iterator[ValueWarning]:
    """Yields a warning if the term has a unit that cannot be converted, as `price<50c` does.

    There is no warning if all numeric values that the nodes have for the label use that same unit.
    """
    key = term.key
    for text in (text for text in term.texts if has_unconvertible_unit(key, text)):
        unit = unit_suffix(text)
        numbers = (value for value in known if fixed_point_ignoring_unit(value) is not None)
        if others := [str(value) for value in numbers if unit_if_unconvertible(key, value) != unit.lower()]:
            effect = "does not match" if term.only_unit else "ignores its unit for"
            yield ValueWarning(
                f"{format_term(term)} {effect} the label {key}={min(others)}, because {unit} cannot be converted;"
                " write the bound in the unit of the labels"
            )


def warn_of_unconvertible_label_unit(term: FormTerm | NumberTerm, known: Sequence[CapValue]) -> Iterator[ValueWarning]:
    """Yields a warning if a node's label has a unit that shoal cannot convert, and therefore ignores.

    For example, `disk_mbps>=1000` treats the label `500MB/s` as plain 500. `known` holds the nodes' values of the
    label.
    """
    key = term.key
    if form_of_key(key) is not Form.DECIMAL:
        return
    labels = [value for value in known if isinstance(value, str) and unit_contradicts_key(key, value)]
    if isinstance(term, FormTerm):
        if term.only_unit:  # such a term does not ignore units: it matches only labels with its own unit
            return
        # Skip labels that the term never compares, as `price=5/h` never compares `5/month`.
        labels = [label for label in labels if term.value_ranges_for_billing(parse_currency_and_period(label))]
    if labels:
        label = min(labels)
        yield ValueWarning(
            f"{format_term(term)} compares only the number of the label {key}={label},"
            f" because {unit_suffix(label)} cannot be converted; write the label in the unit of its key"
        )


def warn_if_bound_excludes_patch_versions(
    constraints: Sequence[Constraint], bound: MaxVersion, known: Iterable[CapValue | None]
) -> Iterator[ValueWarning]:
    """Yields a warning if a bound such as `<=550.54` excludes a node's longer version, such as 550.54.15."""
    key = bound.key
    form = form_of_key(key)
    series = form.version_range_for_prefix("=", bound.version) if form is Form.VERSION else None
    if series is None:
        return
    series_start, series_end = series

    def is_in_series(version: str) -> bool:
        rank = form.rank(key, version)
        return rank is not None and series_start <= rank < series_end

    def holds_if_bound_includes_series(term: SingleKeyTerm, value: CapValue) -> bool:
        return term is bound or term.fault({key: value}) is None

    for version in sorted(value for value in known if isinstance(value, str) and is_in_series(value)):
        if find_term_differing_from_intent(constraints, key, version, holds_if_bound_includes_series):
            next_series = ".".join(map(str, series_end[0]))
            yield ValueWarning(f"{key}<={bound.version} leaves out {version}; write {key}<{next_series} to include it")
            return

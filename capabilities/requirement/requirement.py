"""`PlacementRequirement`: terms that must all hold, with builder methods and the check of a record."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, TypeVar, cast

import attrs

from ..values.errors import RequirementError, RequirementWireError, ValueRefused, shown
from ..values.labels import is_node_key
from ..values.values import CapValue
from .failing import FailingTerm, explain, explain_labels, wanted
from .faults import FailKind
from .matching import MAX_DEVICE_TERMS, fits
from .patterns import Glob
from .terms import (
    MAX_DEPTH,
    AnyOf,
    Constraint,
    Devices,
    Equals,
    HasLabel,
    IsFalse,
    IsTrue,
    LacksLabel,
    MaxInt,
    MinInt,
    Not,
    NotEquals,
    NotOneOf,
    OneOf,
    Term,
    device_terms,
    negated,
    weight,
)
from .versions import AboveVersion, BelowVersion, MaxVersion, MinVersion

if TYPE_CHECKING:
    from ..record.record import NodeCapabilities

# Limit of terms, terms in alternatives, and listed values together. It limits the work that one request causes on every
# node.
MAX_WEIGHT = 512


@attrs.frozen(cache_hash=True)
class PlacementRequirement:
    """Terms that must all hold. Builder methods return a new requirement; `str()` returns the text form.

    Raises RequirementError when there are too many terms, and ValueRefused for an invalid key or value.
    """

    constraints: tuple[Constraint, ...] = attrs.field(default=(), converter=tuple[Constraint, ...])
    plain: tuple[Term, ...] = attrs.field(init=False, eq=False, repr=False)
    """The terms that need only labels."""
    joint: tuple[Constraint, ...] = attrs.field(init=False, eq=False, repr=False)
    """The terms that need devices. They are checked together, because they must not share a device."""
    node_keys: frozenset[str] = attrs.field(init=False, eq=False, repr=False)
    """The node facts (`NODE_FACTS`) and runtimes in the requirement, which are not labels of a record."""
    label_keys: frozenset[str] = attrs.field(init=False, eq=False, repr=False)
    """The other labels, and kinds of devices."""

    def __attrs_post_init__(self) -> None:
        total = sum(weight(term) for term in self.constraints)
        if total > MAX_WEIGHT:
            raise RequirementError(f"{total} terms and values; at most {MAX_WEIGHT}")
        if sum(device_terms(term) for term in self.constraints) > MAX_DEVICE_TERMS:
            raise RequirementError(f"more than {MAX_DEVICE_TERMS} device terms")
        plain = tuple(term for term in self.constraints if not isinstance(term, Devices) and not device_terms(term))
        object.__setattr__(self, "plain", plain)
        object.__setattr__(self, "joint", tuple(term for term in self.constraints if device_terms(term)))
        keys = frozenset(_keys(self.constraints))
        of_nodes = frozenset(filter(is_node_key, keys))
        object.__setattr__(self, "node_keys", of_nodes)
        object.__setattr__(self, "label_keys", keys - of_nodes)

    def satisfied_by(self, record: "NodeCapabilities | None") -> bool:
        """Returns True if all terms hold. A node without a record satisfies only an empty requirement."""
        if record is None:
            return not self.constraints
        facts = record.labels
        for term in self.plain:
            if term.fault(facts) is not None:
                return False
        return not self.joint or fits(self.joint, record)

    def check(self, record: "NodeCapabilities | None") -> tuple[FailingTerm, ...]:
        """Returns the terms that do not hold, in order; empty if the record satisfies the requirement."""
        if record is not None and not self.joint:
            return explain_labels(self.plain, record)
        if self.satisfied_by(record):
            return ()
        if record is None:
            missing = FailKind.MISSING
            return tuple(
                FailingTerm(term=place, constraint=term, actual=None, kind=missing)
                for place, term in enumerate(self.constraints)
            )
        return explain(self.constraints, record)

    def is_empty(self) -> bool:
        """Returns True if it matches every node, even without a record."""
        return not self.constraints

    def with_terms(self, *terms: Constraint) -> "PlacementRequirement":
        return PlacementRequirement((*self.constraints, *terms))

    def equals(self, key: str, value: CapValue) -> "PlacementRequirement":
        return self.with_terms(Equals(key, value))

    def not_equals(self, key: str, value: CapValue) -> "PlacementRequirement":
        return self.with_terms(NotEquals(key, value))

    def min_int(self, key: str, bound: int) -> "PlacementRequirement":
        return self.with_terms(MinInt(key, bound))

    def max_int(self, key: str, bound: int) -> "PlacementRequirement":
        return self.with_terms(MaxInt(key, bound))

    def has(self, key: str) -> "PlacementRequirement":
        return self.with_terms(HasLabel(key))

    def lacks(self, key: str) -> "PlacementRequirement":
        return self.with_terms(LacksLabel(key))

    def is_true(self, key: str) -> "PlacementRequirement":
        return self.with_terms(IsTrue(key))

    def is_false(self, key: str) -> "PlacementRequirement":
        return self.with_terms(IsFalse(key))

    def one_of(self, key: str, values: Iterable[CapValue]) -> "PlacementRequirement":
        return self.with_terms(OneOf(key, values))

    def not_one_of(self, key: str, values: Iterable[CapValue]) -> "PlacementRequirement":
        return self.with_terms(NotOneOf(key, values))

    def glob(self, key: str, pattern: str) -> "PlacementRequirement":
        return self.with_terms(Glob(key, pattern))

    def min_version(self, key: str, version: str) -> "PlacementRequirement":
        return self.with_terms(MinVersion(key, version))

    def above_version(self, key: str, version: str) -> "PlacementRequirement":
        return self.with_terms(AboveVersion(key, version))

    def max_version(self, key: str, version: str) -> "PlacementRequirement":
        return self.with_terms(MaxVersion(key, version))

    def below_version(self, key: str, version: str) -> "PlacementRequirement":
        return self.with_terms(BelowVersion(key, version))

    def none_of(self, refused: "PlacementRequirement") -> "PlacementRequirement":
        """Adds the negation of `refused`, a requirement without device terms."""
        return self.with_terms(*negated(refused.constraints))

    def any_of(self, *alternatives: "PlacementRequirement") -> "PlacementRequirement":
        return self.with_terms(AnyOf(alternative.constraints for alternative in alternatives))

    def devices(
        self, kind: str, count: int = 1, where: "PlacementRequirement | None" = None, same: str | None = None
    ) -> "PlacementRequirement":
        """Adds: at least `count` devices of `kind` satisfy `where`, and with `same` have equal values in that field."""
        terms = where.constraints if where is not None else ()
        return self.with_terms(Devices(kind, count, terms, same))

    def validate(self) -> None:
        """Raises ContradictionError when no record can satisfy the requirement. Call it for each new request."""
        from .contradictions import refuse_contradictions

        refuse_contradictions(self.constraints)

    def to_wire(self) -> list[object]:
        """Returns plain lists for msgpack: `[["min_int", "ram_mb", 4096], ...]`."""
        return encode_requirement(self)

    @classmethod
    def from_wire(cls, value: object) -> "PlacementRequirement":
        """Parses the output of `to_wire`. Raises only RequirementError."""
        return decode_requirement(value)

    def __str__(self) -> str:
        from .format import write_terms

        return write_terms(self.constraints)


def _keys(terms: Iterable[Constraint]) -> Iterator[str]:
    for term in terms:
        if isinstance(term, AnyOf):
            for alternative in term.alternatives:
                yield from _keys(alternative)
        else:
            yield term.key


# A requirement as plain lists, for the socket: `[["min_int", "ram_mb", 4096], ["any_of", [...], [...]]]`.
#
# Each term consists of the name of its builder method and the arguments. Any value can be decoded: the result is a
# requirement or a RequirementError. The size is already limited by that of the request.

Made = TypeVar("Made")

_MAKERS: Mapping[str, tuple[Callable[..., Constraint], int]] = {
    "equals": (Equals, 2),
    "not_equals": (NotEquals, 2),
    "min_int": (MinInt, 2),
    "max_int": (MaxInt, 2),
    "glob": (Glob, 2),
    "min_version": (MinVersion, 2),
    "above_version": (AboveVersion, 2),
    "max_version": (MaxVersion, 2),
    "below_version": (BelowVersion, 2),
    "has": (HasLabel, 1),
    "lacks": (LacksLabel, 1),
    "is_true": (IsTrue, 1),
    "is_false": (IsFalse, 1),
}


def encode_requirement(requirement: PlacementRequirement) -> list[object]:
    return [_encode(term) for term in requirement.constraints]


def _encode(term: Constraint) -> list[object]:
    match term:
        case AnyOf():
            return [term.op, *([_encode(inside) for inside in terms] for terms in term.alternatives)]
        case Devices():
            return [term.op, term.kind, term.count, [_encode(inside) for inside in term.where], term.same]
        case OneOf() | NotOneOf():
            return [term.op, term.key, list(term.values)]
        case Not():
            return [term.op, _encode(term.term)]
        case HasLabel() | LacksLabel() | IsTrue() | IsFalse():
            return [term.op, term.key]
        case _:
            return [term.op, term.key, wanted(term)]


def decode_requirement(value: object) -> PlacementRequirement:
    """Decodes a requirement. Raises only RequirementError."""
    return _guarded("requirement", lambda: PlacementRequirement(_terms(value, "requirement", depth=0)))


def _terms(value: object, path: str, *, depth: int) -> list[Constraint]:
    if depth > MAX_DEPTH + 1:  # the brackets of devices are one level more than parentheses
        raise RequirementWireError(path=path, problem="nested too deep")
    return [_term(item, f"{path}[{at}]", depth=depth) for at, item in enumerate(_list(value, path))]


def _list(value: object, path: str) -> list[Any]:
    if type(value) is not list and type(value) is not tuple:
        raise RequirementWireError(path=path, problem=f"wanted a list, got {shown(value)}")
    items = cast("list[Any]", value)
    if len(items) > MAX_WEIGHT:
        raise RequirementWireError(path=path, problem=f"a list of {len(items)}; at most {MAX_WEIGHT}")
    return items


def _term(value: object, path: str, *, depth: int) -> Constraint:
    if depth > MAX_DEPTH + 2:  # a nested `not` is invalid, but must be read to be refused
        raise RequirementWireError(path=path, problem="nested too deep")
    op, *arguments = _list(value, path) or [None]
    if op == AnyOf.op:
        alternatives = [_terms(item, f"{path}[{at}]", depth=depth + 1) for at, item in enumerate(arguments, start=1)]
        return _guarded(path, lambda: AnyOf(alternatives))
    if op == Devices.op:
        kind, count, where, same = _exactly(arguments, 4, path)
        terms = _terms(where, f"{path}[3]", depth=depth + 1)
        return _guarded(path, lambda: Devices(kind, count, terms, same))
    if op in (OneOf.op, NotOneOf.op):
        key, values = _exactly(arguments, 2, path)
        listed = _list(values, f"{path}[2]")
        return _guarded(path, lambda: OneOf(key, listed) if op == OneOf.op else NotOneOf(key, listed))
    if op == Not.op:
        (inside,) = _exactly(arguments, 1, path)
        refused = cast("Any", _term(inside, f"{path}[1]", depth=depth + 1))
        return _guarded(path, lambda: Not(refused))
    maker, count = _MAKERS.get(op, (None, 0)) if type(op) is str else (None, 0)
    if maker is None:
        raise RequirementWireError(path=path, problem=f"unknown operator {shown(op)}")
    exact = _exactly(arguments, count, path)
    return _guarded(path, lambda: maker(*exact))


def _exactly(arguments: list[Any], count: int, path: str) -> list[Any]:
    if len(arguments) != count:
        raise RequirementWireError(path=path, problem=f"wanted {count} arguments, got {len(arguments)}")
    return arguments


def _guarded(path: str, make: Callable[[], Made]) -> Made:
    try:
        return make()
    except ValueRefused as error:
        problem = f"wanted {error.wanted}, got {shown(error.got)}"
        raise RequirementWireError(path=f"{path}.{error.path}", problem=problem) from error
    except RequirementWireError:
        raise
    except RequirementError as error:
        raise RequirementWireError(path=path, problem=str(error)) from error

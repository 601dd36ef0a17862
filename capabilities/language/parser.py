"""Parses the text form of a requirement, for the command line and the socket.

    requirement = [either]
    either      = all *(("|" | "||" | "or") all)
    all         = term *(("," | "&&" | "and") term)
    term        = ("!" | "not") term | "(" either ")" | "has(" key ")" | "lacks(" key ")"
                | "runtime(" name *("," ("actor" | "role") "=" name) ")"
                | key | key operator value | key ["="] value ".." value
                | key ("in" | "not in" | "notin") "(" value *("," value) ")"
                | kind "[" [all] ["," "same(" field ")"] "]" ["*" count]
    operator    = "=" | "==" | "!=" | ">=" | "<=" | ">" | "<"
    value       = "true" | "false" | number | bare word | quoted text | "int(" number ")" | pattern
    pattern     = bare word with "*" or "?" | "glob(" quoted text ")"

A key alone means `IsTrue`: a machine without a GPU has the label `gpu_nvidia` with the value false. The meaning of a
number depends on the label: `24GB` for keys that end in `_mb`, `12.4` as 1204 for `cuda`, a Str for Str labels. Quoted
text is always a Str; `v5.15` after `>=` is always a version. Time and memory are linear in the text.

`not` binds first, then `and` (`,`), then `or` (`|`). The parser applies `not` to the single terms, so a requirement
contains no negated group.
"""

import re
from collections.abc import Callable
from typing import TypeVar, cast

from ..requirement import terms
from ..requirement.patterns import Glob, has_wildcard
from ..requirement.requirement import PlacementRequirement
from ..requirement.runtime_keys import runtime_key
from ..requirement.terms import MAX_DEPTH, Constraint, negated
from ..requirement.versions import AboveVersion, BelowVersion, MaxVersion, MinVersion
from ..values.amounts import AmountError, read_int
from ..values.devices import DEVICE_FIELDS, MAX_COUNT
from ..values.errors import RequirementError, RequirementSyntaxError, ValueRefused, shown
from ..values.labels import Form, nearest
from ..values.values import CapValue
from .hints import BOUND, function_hint
from .scanner import Scanner
from .typed_values import check_pattern, read_bound, read_quoted_bound, read_value

# Limit of characters: enough for the largest requirement with every character escaped. The socket limits requests to
# the same size.
MAX_TEXT = 1 << 20

_SAME = re.compile(r"same[ \t\r\n]*\(")
_COUNT = re.compile(r"[0-9]+")
_COUNT_DIGITS = len(str(MAX_COUNT))
_FUNCTIONS = {"has": terms.HasLabel, "lacks": terms.LacksLabel}
_RUNTIME = "runtime"
_VERSIONS = {">=": MinVersion, ">": AboveVersion, "<=": MaxVersion, "<": BelowVersion}
Read = TypeVar("Read")


def parse_requirement(text: str) -> PlacementRequirement:
    """Parses a requirement. Raises RequirementSyntaxError, which has the column."""
    if type(text) is not str or len(text) > MAX_TEXT:
        raise RequirementSyntaxError("", 1, f"wanted a text of at most {MAX_TEXT} characters")
    return _RequirementParser(text).requirement()


class _RequirementParser(Scanner):
    """Recursive descent over the text. Methods return lists of terms that must all hold."""

    def requirement(self) -> PlacementRequirement:
        constraints: list[Constraint] = []
        if self.peek():
            start = self.at
            found = self.either(depth=0, in_device=False)
            constraints = found[0] if len(found) == 1 else self.build(start, lambda: terms.AnyOf(found))
        if self.peek():
            self.unexpected("',' or the end")
        try:
            return PlacementRequirement(constraints)
        except RequirementError as error:
            self.fail(str(error), at=0, hint="ask for less, or use several requirements")

    def either(self, *, depth: int, in_device: bool) -> list[list[Constraint]]:
        """Parses alternatives joined by `or`."""
        alternatives = [self.together(depth=depth, in_device=in_device)]
        while self.take_or():
            alternatives.append(self.together(depth=depth, in_device=in_device))
        return alternatives

    def together(self, *, depth: int, in_device: bool) -> list[Constraint]:
        found = self.term(depth=depth, in_device=in_device)
        while self.take_and():
            found += self.term(depth=depth, in_device=in_device)
        return found

    def term(self, *, depth: int, in_device: bool) -> list[Constraint]:
        start = self.skip()
        if not self.take_negations():
            return self.positive(depth=depth, in_device=in_device)
        refused = self.positive(depth=depth, in_device=in_device)
        try:
            return negated(refused)
        except RequirementError as error:
            self.fail(str(error), at=start, hint="label terms can be negated: not container, not (zone=a, spot)")

    def positive(self, *, depth: int, in_device: bool) -> list[Constraint]:
        start = self.skip()
        if self.peek() == "(":
            return self.group(depth=depth + 1, in_device=in_device)
        word = self.word("a term")
        following = self.peek()
        if following == "(":
            return self.function(word, start, in_device=in_device)
        if following == "[":
            return self.devices(word, start, depth=depth, in_device=in_device)
        self.check_field(word, start, in_device=in_device)
        operator = self.operator()
        if operator:
            return self.compared(word, operator, start, in_device=in_device)
        listed = self.take_in()
        if listed:
            found = self.one_of(word, start, in_device=in_device)
            return found if listed == "in" else negated(found)
        ends = self.range_ends()
        if ends is not None:
            return self.ranged(word, ends, start, in_device=in_device)
        return self.build(start, lambda: terms.IsTrue(word))

    def group(self, *, depth: int, in_device: bool) -> list[Constraint]:
        start = self.at
        if depth > MAX_DEPTH:
            self.fail(f"parentheses nest deeper than {MAX_DEPTH}", hint="write out the alternatives")
        self.at += 1
        alternatives = self.either(depth=depth, in_device=in_device)
        self.expect(")", "',', '|' or ')'")
        return self.build(start, lambda: terms.AnyOf(alternatives))

    def runtime(self, start: int) -> list[Constraint]:
        """Parses `runtime(name, actor=type, role=name)`: one runtime instance must have all listed actors and roles."""
        self.at += 1
        name = self.bare("the name of a runtime")
        asked: list[tuple[str, str]] = []
        while self.take(","):
            what = self.word("actor or role")
            self.expect("=", "'='")
            asked.append((what, self.bare("a name")))
        self.expect(")", "',' or ')'")
        return self.build(start, lambda: terms.IsTrue(str(runtime_key(name, asked))))

    def function(self, name: str, start: int, *, in_device: bool) -> list[Constraint]:
        if name == _RUNTIME and not in_device:
            return self.runtime(start)
        maker = _FUNCTIONS.get(name)
        if maker is None:
            meant = nearest(name, [*_FUNCTIONS, "same"] if in_device else [*_FUNCTIONS, _RUNTIME])
            hint = function_hint(name, meant)
            self.fail(f"unknown function {name}", at=start, hint=hint)
        self.at += 1
        key_at = self.skip()
        key = self.word("a key")
        self.check_field(key, key_at, in_device=in_device)
        self.expect(")", "')'")
        return self.build(key_at, lambda: maker(key))

    def devices(self, kind: str, start: int, *, depth: int, in_device: bool) -> list[Constraint]:
        if in_device:
            self.fail("a device term cannot be inside another one", at=start, hint="write gpu[...], npu[...]")
        self.at += 1
        where: list[Constraint] = []
        same: str | None = None
        while self.peek() != "]":
            together = self.same_field()
            if together is None:
                where += self.term(depth=depth, in_device=True)
            elif same is None:
                same = together
            else:
                self.fail("same(...) is allowed only once", hint="leave the second one out")
            if not self.take_and():
                break
            if self.peek() == "]":
                self.unexpected("a term")
        if self.take_or():
            self.fail("wanted ',' or ']'", hint="put the alternatives of a device in parentheses: gpu[(a | b)]")
        self.expect("]", "',' or ']'")
        count = self.count()
        return self.build(start, lambda: terms.Devices(kind, count, where, same))

    def same_field(self) -> str | None:
        """Parses `same(field)` if it comes next, and returns the field."""
        if self.take_match(_SAME) is None:
            return None
        field_at = self.skip()
        field = self.word("a field")
        self.check_field(field, field_at, in_device=True)
        self.expect(")", "')'")
        return field

    def count(self) -> int:
        if not self.take("*"):
            return 1
        self.skip()
        found = _COUNT.match(self.text, self.at)
        if found is None:
            self.unexpected("a number of devices")
        if len(found[0]) > _COUNT_DIGITS or not 1 <= int(found[0]) <= MAX_COUNT:
            self.fail(f"a number of devices is from 1 to {MAX_COUNT}", hint="such as gpu[]*2")
        self.at = found.end()
        return int(found[0])

    def compared(self, key: str, operator: str, start: int, *, in_device: bool) -> list[Constraint]:
        if operator not in ("=", "!="):
            value_at = self.skip()
            bound = self.bound(key, operator, in_device=in_device)
            return self.build(start, lambda: _bounded(key, operator, bound), value_at=value_at)
        ends = self.range_ends(after_sign=True)
        if ends is not None:
            if operator == "!=":
                self.fail("a range has no '!='", at=ends[2], hint=f"write not {key} {ends[0]}..{ends[1]}")
            return self.ranged(key, ends, start, in_device=in_device)
        value = self.value(key, in_device=in_device)
        if isinstance(value, Glob):
            # As with `!=` on a plain value, the label must exist: it must be a text that does not match.
            return [value] if operator == "=" else [Glob(key, "*"), terms.Not(value)]
        maker = terms.Equals if operator == "=" else terms.NotEquals
        return self.build(start, lambda: maker(key, value))

    def ranged(self, key: str, ends: tuple[str, str, int, int], start: int, *, in_device: bool) -> list[Constraint]:
        """Parses a range; both ends are included."""
        low_text, high_text, low_at, high_at = ends
        low = self.read(low_at, lambda: read_bound(key, low_text, ">=", in_device=in_device))
        high = self.read(high_at, lambda: read_bound(key, high_text, "<=", in_device=in_device))
        if type(low) is not type(high):
            low, high = low_text, high_text
        found = self.build(start, lambda: _bounded(key, ">=", low)) + self.build(
            start, lambda: _bounded(key, "<=", high)
        )
        least, most = (one.bound if isinstance(one, (terms.MinInt, terms.MaxInt)) else 0 for one in found)
        if least > most:
            self.fail("an empty range", at=low_at, hint=f"the lower end comes first: {key} {high_text}..{low_text}")
        return found

    def one_of(self, key: str, start: int, *, in_device: bool) -> list[Constraint]:
        values = [self.value(key, in_device=in_device)]
        while self.take(","):
            values.append(self.value(key, in_device=in_device))
        self.expect(")", "',' or ')'")
        plain = [value for value in values if not isinstance(value, Glob)]
        patterns = [value for value in values if isinstance(value, Glob)]
        if not patterns:
            return self.build(start, lambda: terms.OneOf(key, plain))
        alternatives: list[list[Constraint]] = [[pattern] for pattern in patterns]
        if plain:
            alternatives.insert(0, self.build(start, lambda: terms.OneOf(key, plain)))
        return self.build(start, lambda: terms.AnyOf(alternatives))

    def value(self, key: str, *, in_device: bool) -> CapValue | Glob:
        if self.peek() in ('"', "'"):
            return self.quoted()
        start = self.at
        raw = self.bare("a value", wild=True)
        if raw == "int" and self.take("("):
            return self.plain_int()
        if raw == "glob" and self.take("("):
            return self.pattern(key, start)
        if has_wildcard(raw):
            self.read(start, lambda: check_pattern(key, raw, in_device=in_device))
            (found,) = self.build(start, lambda: Glob(key, raw))
            return cast("Glob", found)
        return self.read(start, lambda: read_value(key, raw, in_device=in_device))

    def pattern(self, key: str, start: int) -> Glob:
        text = self.quoted() if self.peek() in ('"', "'") else self.bare("a pattern", wild=True)
        self.expect(")", "')'")
        (found,) = self.build(start, lambda: Glob(key, text))
        return cast("Glob", found)

    def bound(self, key: str, operator: str, *, in_device: bool) -> int | str:
        if self.peek() in ('"', "'"):
            start = self.at
            text = self.quoted()
            return self.read(start, lambda: read_quoted_bound(key, text, operator, in_device=in_device))
        start = self.at
        raw = self.bare("a number")
        if raw == "int" and self.take("("):
            return self.plain_int()
        return self.read(start, lambda: read_bound(key, raw, operator, in_device=in_device))

    def read(self, at: int, reader: Callable[[], Read]) -> Read:
        """Returns `reader()`. An AmountError becomes a syntax error at position `at`."""
        try:
            return reader()
        except AmountError as error:
            self.fail(error.problem, at=at, hint=error.hint)

    def plain_int(self) -> int:
        start = self.skip()
        raw = self.bare("a number")
        number = self.read(start, lambda: read_int("int", raw, Form.PLAIN))
        if number is None:
            self.fail("wanted a whole number", at=start, hint="such as int(5)")
        self.expect(")", "')'")
        return number

    def check_field(self, key: str, at: int, *, in_device: bool) -> None:
        if in_device and key not in DEVICE_FIELDS:
            meant = nearest(key, DEVICE_FIELDS)
            hint = f"did you mean {meant}?" if meant else "fields are " + ", ".join(DEVICE_FIELDS)
            self.fail(f"a device has no field {shown(key)}", at=at, hint=hint)

    def build(self, at: int, make: Callable[[], Constraint], *, value_at: int | None = None) -> list[Constraint]:
        """Returns `[make()]`. A failure becomes a syntax error at `at`, or at `value_at` if the value is at fault."""
        try:
            return [make()]
        except (ValueRefused, RequirementError) as error:
            if value_at is None or (isinstance(error, ValueRefused) and error.path == "key"):
                self.fail(str(error), at=at)
            self.fail(str(error), at=value_at, hint=BOUND)


def _bounded(key: str, operator: str, bound: int | str) -> Constraint:
    """Returns the term for a bound.

    For an Int, `<8` becomes `<=7`. A version has no predecessor or successor, so each operator has its own class.
    """
    if type(bound) is str:
        return _VERSIONS[operator](key, bound)
    number = int(bound)
    if operator in (">=", ">"):
        return terms.MinInt(key, number + (operator == ">"))
    return terms.MaxInt(key, number - (operator == "<"))

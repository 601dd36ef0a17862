"""Rewrites a term, for the hint of a refusal."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from typing import NamedTuple

from ...values.quoting import quote
from ..faults import LIST_SIGNS
from ..form_terms import (
    FormTerm,
    Item,
    Unquoted,
)
from ..format import SIGNS, format_term, format_value
from ..terms import (
    Constraint,
    IsFalse,
    MaxInt,
    MinInt,
    Not,
    NotEquals,
    NotOneOf,
    OneOf,
    exact_values,
    unwrap_negation,
)

_SIGN_BY_OP = {**SIGNS, OneOf.op: "in", NotOneOf.op: "not in"}


class Comparison(NamedTuple):
    """The parts of a term that compares a key with values, whichever class the term has."""

    key: str
    sign: str
    items: tuple[Item, ...]
    is_negated: bool

    @classmethod
    def of(cls, term: Constraint) -> Comparison | None:
        inside = unwrap_negation(term)
        if isinstance(inside, FormTerm):
            return cls(term.key, inside.sign, inside.items, inside is not term)
        items = (inside.bound,) if isinstance(inside, (MinInt, MaxInt)) else exact_values(inside)
        return cls(term.key, _SIGN_BY_OP[inside.op], items, inside is not term) if items else None

    def text_with(self, items: Iterable[Item]) -> str:
        """Formats the comparison with other values. Several values turn `=` into a list, and `!=` into two terms."""
        key, sign = self.key, self.sign
        texts = [item.text if isinstance(item, Unquoted) else format_value(key, item) for item in items]
        if sign == "=" and len(texts) > 1:
            sign = "in"
        terms = [f"{key} {sign} ({', '.join(texts)})"] if sign in LIST_SIGNS else [key + sign + each for each in texts]
        text = ", ".join(terms)
        if not self.is_negated:
            return text
        return f"not ({text})" if len(terms) > 1 else f"not {text}"


def is_exclusion(term: Constraint) -> bool:
    """Returns True for a term that says which nodes to leave out, such as `!spot` or `zone!=eu`."""
    return isinstance(term, (IsFalse, NotEquals, NotOneOf, Not)) or (isinstance(term, FormTerm) and term.excludes)


def product_hint(written: Callable[[str], str], part: str, name: str) -> str:
    match = re.search(re.escape(part), name, re.IGNORECASE)
    pattern = f"*{match[0]}*" if match and part.isalnum() else f"glob({quote(f'*{match[0] if match else name}*')})"
    return f"write {written(quote(name))}, or {written(pattern)} for every name with that part"


def with_value_replaced(term: Constraint, wrong: str, right: str, *, in_device: bool = False) -> str:
    """Formats a comparison or a list, with the text `right` in place of the value `wrong`."""
    text = format_term(term, in_device=in_device)
    typed = re.compile(rf"(?<=[=<>( ])(?:{re.escape(quote(wrong))}|{re.escape(wrong)})(?=[,)]|\Z)")
    return typed.sub(lambda _: right, text, count=1)

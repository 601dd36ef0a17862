"""Finds the parts of a task's description that are written in the requirement language: `rack not in (a, b)`.

It reads the text before `negation` does, because `not`, commas and parentheses belong to both languages. A part may
still be prose, as `length>=150` is, so `mentions` looks its labels up in the cluster.
"""

from __future__ import annotations

import re

from ...capabilities.values.labels import lookup_label
from .conditions import GAP, MACHINE

_KEY = r"[a-z][\w./-]*"
_PARENTHESES = r"\((?:[^()]|\([^()]*\))*\)"
_QUOTED = r"\"[^\"]*\"|'[^']*'"
# Matches the value of a comparison, without the punctuation of the sentence: `"a b"`, `number(4)`, `r?`, `16 GiB`.
_VALUE = (
    rf"(?:{_QUOTED}|(?:int|number|glob)\([^()]*\)(?:\.\.number\([^()]*\))?"
    r"|[^\s,|&()]*[\w*%?](?: [kmgtp]i?b\b)?)"
)
_RANGE_END = r"(?:[-v]?[0-9](?:[\w.]*\w)?|number\([^()]*\))"
# Matches a term that has no negation before it.
_POSITIVE = "|".join(
    (
        # `has(rack)`, `model(phi3)`. With a space, `the model (resnet)` is English.
        r"(?:has ?|lacks ?|runtime|model)\([^)]*\)",
        # `gpu[]*2`, `fpga[vendor=amd]`, but not `string[]`
        rf"(?:[gnt]pu|{_KEY}(?=\[[^\]]*[<>=]))\[[^\]]*\](?:\*[0-9]+)?",
        rf"{_KEY} (?:not ?)?in ?{_PARENTHESES}",
        rf"{_KEY}(?: | ?= ?){_RANGE_END} ?\.\. ?{_RANGE_END}",
        # After a space, `>` and `<` need a number, which tells them from a shell's `sort > out`.
        rf"{_KEY}(?: ?[<>!=]?= ?|[<>]| ?[<>] ?(?=[-v]?[0-9]|number\()){_VALUE}",
        # A label that is no English word: `tool_git`
        r"(?:gpu|tool)_\w+",
    )
)
# Matches words that negate the term after them: `not`, `except on`, `don't run it on nodes with`.
_NOT = (
    r"(?:not?|never|cannot|(?:do|ca|must|should)n['\u2019]?t|without|except|excluding|avoid(?:ing)?|anything but"
    rf"|(?:other|rather) than|instead of)(?: (?:run|use|it|this|on|in|at|an?|the|any|{MACHINE}|with|where))*"
    r"(?: |(?=\())"
)
_TERM = rf"(?:! ?|{_NOT})+(?:{_POSITIVE}|{_PARENTHESES})|{_POSITIVE}|!{_KEY}(?<!\.)"
_OR = r" ?\|\|? ?| or "
# Matches terms that are joined. A lone label counts only beside `|`, because `and test` is English.
_EXPRESSION = rf"(?:{_KEY} ?\|\|? ?)?(?:{_TERM})(?:(?:{_OR}|, ?| ?&& ?| and )(?:{_TERM})| ?\|\|? ?{_KEY}(?<!\.))*"
# Matches the words after which even a command line states a condition: `on `, `nodes with `, or a negation.
_INTRODUCTION = rf"(?<!\S)(?:(?:on|in|at|where|needs?|requires?|{MACHINE} with) [(\"'`]?|(?={_NOT}))"
# Matches the start of a command line, which is a path or a program that takes settings: `./run`, `make cc=gcc`.
_PROGRAM = r"[.~]*/|(?:python[0-9.]*|make|dd|env) "
# Matches a term that reverses or loosens what its parts say: `os not in (linux)`, `not (os=linux)`, `os=linux | spot`.
_MISLEADING_PARTS = rf" not ?in ?\(|^(?:!|not )\(.*[<>=]|[<>=)\]].*(?:{_OR})|\|.*[<>=]"


def split_terms(text: str, *, is_command: bool) -> tuple[str, tuple[str, ...]]:
    """Returns the text without the terms whose parts would be misread as needs, and all its terms as requirements.

    In a command line, a term counts only after a word such as `on`, because arguments like `cc=gcc` look the same.
    """
    # Most descriptions have no term, and need not wait for the patterns to be compiled.
    if not re.search(r"[<>=!(\[_]|\.\.", text):
        return text, ()
    pattern = rf"(?:{_INTRODUCTION}|(?<![^\s,(]))({_EXPRESSION})"
    if is_command or re.match(_PROGRAM, text):
        pattern = rf"{_INTRODUCTION}({_EXPRESSION})|(?<!\S)(?:{_QUOTED})"
    terms: list[str] = []
    without_question_mark = re.sub(r"\b\?$", "", text)  # elsewhere, `?` is a wildcard
    for expression in filter(None, re.findall(pattern, without_question_mark, re.IGNORECASE)):
        # Terms that must all hold are judged one by one, since some may be prose. Alternatives are one condition.
        has_alternatives = re.search(_OR, expression, re.IGNORECASE)
        for written in [expression] if has_alternatives else re.findall(_TERM, expression, re.IGNORECASE):
            terms.append(re.sub(rf"^{_NOT}", "not ", written, flags=re.IGNORECASE))
            if re.search(_MISLEADING_PARTS, terms[-1], re.IGNORECASE) and _names_hardware(written):
                text = text.replace(written, GAP)
    return text, tuple(terms)


def _names_hardware(term: str) -> bool:
    """Returns True if the term tests a GPU or one of shoal's own labels. Any other may be prose, and must stay."""
    keys = re.findall(rf"{_KEY}(?= ?[<>=!]| (?:not ?)?in\b)", term, re.IGNORECASE)
    return "gpu[" in term or any(map(lookup_label, keys))

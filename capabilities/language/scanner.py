"""Reads the words, values and punctuation of a requirement's text, and reports errors with their column."""

import re
from typing import NoReturn

from ..values.errors import RequirementSyntaxError, shown
from ..values.quoting import unquote
from .hints import EXAMPLES, OPERATORS, hint_at, hint_for, invalid_character, operator_hint

_WORD = re.compile(r"[A-Za-z][A-Za-z0-9_.\-/]*")
_OPERATOR = re.compile(r"=\?=|[<>=!~:≥≤≠]+")
_BARE = re.compile(r"[^\s,()\[\]|\"'<>=!*&][^\s,()\[\]|\"<>=!*&]*")
_VALUE = re.compile(r"[^\s,()\[\]|\"'<>=!&][^\s,()\[\]|\"<>=!&]*")

_IN = re.compile(r"(not[ \t\r\n]+in|notin|in)[ \t\r\n]*\(", re.IGNORECASE)
_AND = re.compile(r",|&&|and(?![A-Za-z0-9_.\-/])", re.IGNORECASE)
_OR = re.compile(r"\|\|?|or(?![A-Za-z0-9_.\-/])", re.IGNORECASE)
# `not` is a negation before a letter, `!` or `(`; otherwise it is the name of a label.
_NOT = re.compile(r"!(?!=)|not(?=[ \t\r\n]*(?:\(|!(?!=))|[ \t\r\n]+[A-Za-z])", re.IGNORECASE)
_LABEL_NOT = re.compile(r"not[ \t\r\n]+(?:not[ \t\r\n]+in|notin|in)[ \t\r\n]*\(", re.IGNORECASE)
_END = r"[-v]?[0-9][^\s,()\[\]|\"'<>=!*&]*"
_RANGE = re.compile(rf"({_END}?)[ \t]*\.\.[ \t]*({_END})")


class Scanner:
    """A text and the current position in it. Every failure is a RequirementSyntaxError."""

    def __init__(self, text: str) -> None:
        self.text = text
        self.at: int = 0

    def quoted(self) -> str:
        try:
            content, self.at = unquote(self.text, self.at)
        except RequirementSyntaxError as error:
            self.fail(error.problem, at=error.column - 1, hint=error.hint)
        return content

    def operator(self) -> str:
        """Reads the next operator; "" if there is none."""
        found = _OPERATOR.match(self.text, self.skip())
        if found is None:
            return ""
        if found[0] not in OPERATORS:
            before, after = self.text[: self.at].split()[-1], self.text[found.end() : found.end() + 2]
            self.fail(f"unknown operator {found[0][:8]!r}", hint=operator_hint(found[0], before, after))
        self.at = found.end()
        return "=" if found[0] == "==" else found[0]

    def take_in(self) -> str:
        """Reads the beginning of a list. Returns `in`, `not in`, or "" if there is none."""
        found = self.take_match(_IN)
        return "" if found is None else "in" if found[1].lower() == "in" else "not in"

    def take_and(self) -> bool:
        return self.take_match(_AND) is not None

    def take_or(self) -> bool:
        return self.take_match(_OR) is not None

    def take_negations(self) -> bool:
        """Reads all `!` and `not`. Returns True if their number is odd."""
        odd = False
        while not _LABEL_NOT.match(self.text, self.skip()) and self.take_match(_NOT):
            odd = not odd
        return odd

    def range_ends(self, *, after_sign: bool = False) -> tuple[str, str, int, int] | None:
        """Reads a range. Returns both ends with their positions. `v1..v2` after `=` is a plain word."""
        if after_sign and self.peek() == "v":
            return None
        found = self.take_match(_RANGE)
        return None if found is None else (found[1], found[2], found.start(1), found.start(2))

    def take_match(self, pattern: re.Pattern[str]) -> re.Match[str] | None:
        """Skips blanks, and reads the pattern if it comes next."""
        found = pattern.match(self.text, self.skip())
        if found is not None:
            self.at = found.end()
        return found

    def word(self, wanted: str) -> str:
        found = self.take_match(_WORD)
        if found is None:
            self.unexpected(wanted)
        return found[0]

    def bare(self, wanted: str, *, wild: bool = False) -> str:
        """Reads an unquoted value. `wild`: it may contain `*`."""
        found = (_VALUE if wild else _BARE).match(self.text, self.skip())
        if found is None:
            self.unexpected(wanted)
        invalid = invalid_character(found[0])
        if invalid is not None:
            character = found[0][invalid[0]]
            self.fail(f"{character} in a value without quotes", at=self.at + invalid[0], hint=invalid[1])
        self.at = found.end()
        return found[0]

    def skip(self) -> int:
        """Skips blanks, and returns the new position."""
        while self.at < len(self.text) and self.text[self.at] in " \t\r\n":
            self.at += 1
        return self.at

    def peek(self) -> str:
        """Returns the next character after blanks; "" at the end."""
        at = self.skip()
        return self.text[at : at + 1]

    def take(self, character: str) -> bool:
        if self.peek() != character:
            return False
        self.at += 1
        return True

    def expect(self, character: str, wanted: str) -> None:
        if not self.take(character):
            self.unexpected(wanted)

    def unexpected(self, wanted: str) -> NoReturn:
        found = self.peek()
        if not found:
            more = self.text.rstrip().endswith(",")
            self.fail(f"wanted {wanted}, but the text ends", hint=hint_for(",") if more else "")
        word = _WORD.match(self.text, self.at)
        what = word[0] if word is not None else found
        self.fail(f"wanted {wanted}, found {shown(what)}", hint=hint_at(self.text, self.at) or hint_for(what))

    def fail(self, problem: str, *, at: int | None = None, hint: str = "") -> NoReturn:
        column = (self.at if at is None else at) + 1
        raise RequirementSyntaxError(text=self.text, column=column, problem=problem, hint=hint or EXAMPLES)

"""Trims and lower-cases text for comparison, independent of locale and Python version.

Used for the names in tasks, and for the keys under which past runs are recorded.
"""

from __future__ import annotations

import hashlib
import unicodedata

# The white space characters of Unicode. Plain `str.strip()` would also remove the control characters 0x1C to 0x1F.
_SPACE = "\t\n\v\f\r \x85\xa0\u1680\u2028\u2029\u202f\u205f\u3000" + "".join(map(chr, range(0x2000, 0x200B)))
# Maximum length in bytes of a name in the run history. Names are kept short because every node stores the history.
_NAME_BYTES = 96


def strip_whitespace(text: str) -> str:
    return text.strip(_SPACE)


def strip_and_lowercase(text: str) -> str:
    """Returns the text trimmed and in lower case."""
    return strip_whitespace(text).lower()


def to_history_name(text: str) -> str:
    """Converts a text to a name for the run history: a single line in lower case.

    A text that is too long is truncated and ends with its hash, so that different texts keep different names.
    """
    name = " ".join("".join(each if each.isprintable() else " " for each in text.lower()).split())
    data = name.encode()
    if len(data) <= _NAME_BYTES:
        return name
    return f"{data[: _NAME_BYTES - 9].decode(errors='ignore')}~{hashlib.blake2b(data, digest_size=4).hexdigest()}"


def normalise_words(text: str) -> str:
    """Returns the runs of letters and digits in the text, in lower case and joined by single spaces.

    Each character is converted separately, so that the result does not depend on its neighbours. (`str.lower` converts
    a Greek sigma differently at the end of a word.)
    """
    if text.isascii():
        characters = [character if character.isalnum() else " " for character in text.lower()]
    else:
        characters = [_lowercase_if_alphanumeric_else_space(character) for character in text]
    return " ".join("".join(characters).split())


def _lowercase_if_alphanumeric_else_space(character: str) -> str:
    lower = character.lower()[0]
    category = unicodedata.category(lower)
    return lower if category[0] == "L" or category == "Nd" else " "

"""Decodes the files that people write, as their editors and shells save them, and parses TOML within limits.

Used for the configuration, label files, the output of hooks, keys, seeds and tasks. Client commands import this module,
so it does not import attrs, and imports `tomllib` only when it is needed.
"""

from __future__ import annotations

import codecs
import re
from typing import Any

# `>` in Windows PowerShell writes UTF-16. UTF-32 comes first, because one of its marks begins like one of UTF-16.
_MARKS = (
    ((codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE), "utf-32"),
    ((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE), "utf-16"),
)
# What a lenient decoder puts in the place of an invalid byte.
UNDECODED = "\N{REPLACEMENT CHARACTER}"
SAVE_AS_UTF8 = "save the file as UTF-8"
# Limit of parts in a dotted key; the longest label has as many. `tomllib` needs time and memory quadratic in the parts.
KEY_PARTS = 64

_PART = r"""\.[ \t]*(?:[A-Za-z0-9_-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*"""
# Rows: (pattern in the line of a syntax error, hint). The first matching row wins.
_TOML_HINTS = (
    ("[\u201c\u201d\u201e\u2018\u2019]", 'the line has typographic quotes; write straight ones: "'),
    ("[\u00a0\u2000-\u200d\u202f\u2060\u3000]", "the line has a no-break or invisible space; type it again"),
    (r"=\s*(?:True|TRUE|False|FALSE|(?i:yes|no|on|off))\s*(?:#|$)", "write true or false, in lower case"),
    (r"^\s*```", "remove the lines with ``` that were copied with the text"),
    (r"^\s*(?:;|//)", "a comment begins with #"),
    (r"^\s*(?:[\w.-]+:(?:\s|$)|---)", "write key = value; shoal does not read YAML"),
    (r"=\s*[0-9]+,[0-9]", "write a number without a comma, or put the value in quotes"),
    (r'=\s*"[^"]*\\', "put text with a backslash in single quotes"),
    (r"""=\s*\[?\s*(?!(?:true|false|[0-9]+)\b[^.:])[^\s"'\[{]""", 'put text in quotes: key = "text"'),
)


class TextEncodingError(ValueError):
    """Bytes that are not text in a known encoding. The message names the line and the remedy."""


def encoding_from_bom(data: bytes | bytearray) -> str:
    """Returns the encoding that the byte order mark names; UTF-8 without a mark. Other encodings are never guessed."""
    return next((encoding for marks, encoding in _MARKS if data.startswith(marks)), "utf-8")


def decode_text_file(data: bytes, *, lenient: bool = False) -> str:
    """Returns the normalised text of a file. `lenient`: invalid bytes become `UNDECODED`, as comments may have some.

    Raises:
        NotText: a byte is invalid, or the text contains NUL.
    """
    encoding = encoding_from_bom(data)
    try:
        return normalise_newlines(data.decode(encoding, "replace" if lenient else "strict"))
    except UnicodeDecodeError as error:
        line = normalise_newlines(data[: error.start].decode(encoding, "replace")).count("\n") + 1
        raise TextEncodingError(f"line {line} is not {encoding.upper()} text; {SAVE_AS_UTF8}") from None


def normalise_newlines(text: str) -> str:
    """Returns the text with LF as line end, and without byte order marks, which `cat` also leaves between files.

    Raises:
        NotText: the text contains NUL.
    """
    if "\0" in text:
        raise TextEncodingError(
            f"the text contains NUL characters, as UTF-16 without a byte order mark does; {SAVE_AS_UTF8}"
        )
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n").replace("\n\ufeff", "\n")


class TomlSyntaxError(ValueError):
    """Text that is not TOML, or exceeds a limit. `line` counts from 1, and is 0 if it is unknown."""

    def __init__(self, problem: str, line: int = 0) -> None:
        super().__init__(problem)
        self.line = line


def parse_toml(text: str) -> dict[str, Any]:
    """Parses TOML in linear time.

    Raises:
        NotToml: the message has a hint if the line shows a common mistake.
    """
    import tomllib

    for dotted in re.finditer(f"(?:{_PART})++", text):
        if dotted[0].count(".") >= KEY_PARTS and len(re.findall(_PART, dotted[0])) >= KEY_PARTS:
            line = text.count("\n", 0, dotted.start()) + 1
            raise TomlSyntaxError(f"a key has more than {KEY_PARTS} parts (at line {line})", line)
    try:
        return tomllib.loads(text)
    except ValueError as error:  # also a number with more digits than Python converts
        place = re.search(r"\(at (?:line ([0-9]+), column [0-9]+|end of document)\)$", str(error))
        if place is None:
            raise TomlSyntaxError(str(error)) from None
        lines = text.rstrip("\n").split("\n")
        line = min(int(place[1] or len(lines)), len(lines))
        hints = (f"; {hint}" for pattern, hint in _TOML_HINTS if re.search(pattern, lines[line - 1][:200] + " "))
        raise TomlSyntaxError(f"{error}{'' if 'overwrite' in str(error) else next(hints, '')}", line) from None
    except RecursionError:
        raise TomlSyntaxError("the values are nested too deeply") from None

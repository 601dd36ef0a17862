"""Quotes and unquotes text.

Requirements and labels share these rules, so a quoted value means the same when a label is set and when it is tested.
"""

import re

from .errors import RequirementSyntaxError

_ESCAPES = {'"': '\\"', "\\": "\\\\", "\n": "\\n", "\r": "\\r", "\t": "\\t"}
_CHARACTER_BY_ESCAPE_LETTER = {"n": "\n", "r": "\r", "t": "\t"}
# Matches one piece of quoted text: a run of plain characters, a quote, or an escape (up to U+10FFFF). The pattern is
# compiled at its first use, so that commands start quickly.
_PIECE = r"""[^"'\\]+|["']|\\(?:(["'\\nrt])|u([0-9a-fA-F]{4})|U(00(?:0[0-9a-fA-F]|10)[0-9a-fA-F]{4}))"""
# Maximum number of pieces (escapes or runs of plain characters) in a quoted text. It is well above what the longest
# label value needs, and lets a huge text be refused quickly.
_MAX_PIECES = 1024


def quote(text: str) -> str:
    is_plain = text.isprintable() and _ESCAPES.keys().isdisjoint(text)
    return '"' + (text if is_plain else "".join(map(_escape, text))) + '"'


def _escape(character: str) -> str:
    if character in _ESCAPES:
        return _ESCAPES[character]
    if character.isprintable():
        return character
    number = ord(character)
    return f"\\u{number:04x}" if number <= 0xFFFF else f"\\U{number:08x}"


def unquote(text: str, start: int) -> tuple[str, int]:
    """Parses the quoted text whose opening quote is at `start`. Returns its content and the position after its end.

    Raises:
        RequirementSyntaxError: an escape is unknown, the closing quote is missing, or the text is far too long.
    """
    pattern = re.compile(_PIECE)
    parts: list[str] = []
    position = start + 1
    while piece := pattern.match(text, position):
        position = piece.end()
        is_closing_quote = piece[0] == text[start]
        if is_closing_quote:
            return "".join(parts), position
        if len(parts) > _MAX_PIECES:
            raise RequirementSyntaxError(text, start + 1, f"the quoted text has more than {_MAX_PIECES} characters")
        escaped = piece[1]
        hex_code_point = piece[2] or piece[3]
        if hex_code_point:
            parts.append(chr(int(hex_code_point, 16)))
        elif escaped:
            parts.append(_CHARACTER_BY_ESCAPE_LETTER.get(escaped, escaped))
        else:
            parts.append(piece[0])
    # The loop has stopped either at the end of the text, or at a backslash that begins no valid escape.
    if position == len(text):
        raise RequirementSyntaxError(text, start + 1, "the closing quote is missing")
    hint = 'escapes are \\" \\\\ \\n \\r \\t \\u0000 \\U00000000'
    raise RequirementSyntaxError(text, position + 1, "unknown escape", hint)

"""Encodes answers as JSON: complete ones, ones in parts, and the events of a stream.

An answer in parts is one JSON map. Its rows are written piece by piece, so that the loop can serve others in between,
and the whole text is never in memory.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import chain
from typing import Any

from ..registry import Answer, Pages

JSON = "application/json"
JSON_LINES = "application/jsonl"
EVENT_STREAM = "text/event-stream"

# Rows to encode at once. With large records this takes about 1 ms.
_ROWS = 32


def text_of(value: Any) -> bytes:
    """Returns one line of JSON in UTF-8. Invalid characters are replaced."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "replace")


def pieces(answer: Answer | Pages) -> Iterator[bytes]:
    """Yields the JSON body of an answer in chunks. Only an answer with several pages has more than one chunk."""
    if not isinstance(answer, Pages):
        yield text_of(answer) + b"\n"
        return
    first = next(answer.parts)
    if not first.more:
        yield text_of(first.as_map()) + b"\n"
        return
    head = text_of(first.head)[:-1]
    opening = head + (b"," if len(head) > 1 else b"") + text_of(first.name) + b":["
    for part in chain((first,), answer.parts):
        for start in range(0, len(part.items), _ROWS):
            rows = [part.writer.as_map(item) for item in part.items[start : start + _ROWS]]
            yield opening + text_of(rows)[1:-1]
            opening = b","
    yield b"]}\n"


class JsonLines:
    """A stream with one JSON map on each line. `beat`: an empty line, sent only to a client that may be gone."""

    media_type = JSON_LINES
    beat = b"\n"
    always_beats = False

    def event(self, answer: Answer) -> bytes:
        return text_of(answer) + b"\n"


class ServerSentEvents:
    """A stream of server-sent events (WHATWG HTML, 9.2). The token is their id, so browsers resume by themselves."""

    media_type = EVENT_STREAM
    beat = b": beat\n\n"
    always_beats = True

    def event(self, answer: Answer) -> bytes:
        token = answer.get("token")
        head = f"id: {token}\n" if token else ""
        if "event" in answer:
            head += f"event: {answer['event']}\n"
        return head.encode() + b"data: " + text_of(answer) + b"\n\n"


StreamText = JsonLines | ServerSentEvents

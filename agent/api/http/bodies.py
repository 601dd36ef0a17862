"""Encodes answers as JSON: complete ones, ones in parts, and the events of a stream.

An answer in parts is one JSON map. Its rows are written piece by piece, so that other tasks can run in between,
and the whole text is never in memory. `connection` sends the pieces.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, NamedTuple

from ..registry import Answer, Pages

JSON = "application/json"

# Limit of rows that are encoded in one step, which blocks the event loop for about 1 ms with large records.
_ROWS = 32


def _json(value: Any) -> bytes:
    """Returns compact JSON in UTF-8. Invalid characters are replaced."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "replace")


def json_line(value: Any) -> bytes:
    return _json(value) + b"\n"


def pieces(answer: Answer | Pages) -> Iterator[bytes]:
    """Yields the JSON body of an answer in chunks. Only an answer with several pages has more than one chunk."""
    if not isinstance(answer, Pages):
        yield json_line(answer)
        return
    first = next(answer.parts)
    if not first.more:
        yield json_line(first.as_map())
        return
    head = _json(first.head)[:-1]
    opening = head + (b"," if len(head) > 1 else b"") + _json(first.name) + b":["
    for part in chain((first,), answer.parts):
        for start in range(0, len(part.items), _ROWS):
            yield opening + _json(part.rows(start, start + _ROWS))[1:-1]
            opening = b","
    yield b"]}\n"


class StreamFormat(NamedTuple):
    """A format for the answers of a stream. `event` encodes one answer; readers ignore a `heartbeat`."""

    media_type: str
    event: Callable[[Answer], bytes]
    heartbeat: bytes


def _server_sent_event(answer: Answer) -> bytes:
    """Encodes an event (WHATWG HTML, 9.2). The token is its id, so browsers resume by themselves."""
    token = answer.get("token")
    head = f"id: {token}\n" if token else ""
    if "event" in answer:
        head += f"event: {answer['event']}\n"
    return head.encode() + b"data: " + _json(answer) + b"\n\n"


JSON_LINES = StreamFormat("application/jsonl", json_line, b"\n")
EVENT_STREAM = StreamFormat("text/event-stream", _server_sent_event, b": beat\n\n")

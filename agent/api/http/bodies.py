"""Encodes the results of API calls as JSON response bodies, and the events of streaming calls.

A paged result (`PagedResponse`) becomes a single JSON object that contains one long list. The list is encoded a few
rows at a time, so that other tasks can run in between, and the whole text is never in memory. The `connection` module
sends the chunks.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Any, NamedTuple

from ..registry import Answer, PagedResponse

JSON = "application/json"

# Maximum number of list items to encode per chunk. Encoding this many large items blocks the event loop for about 1 ms.
_ROWS_PER_CHUNK = 32


def _encode_json(value: Any) -> bytes:
    """Encodes a value as compact JSON in UTF-8. Characters that UTF-8 cannot encode are replaced."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":")).encode("utf-8", "replace")


def encode_json_line(value: Any) -> bytes:
    return _encode_json(value) + b"\n"


def encode_json_chunks(result: Answer | PagedResponse) -> Iterator[bytes]:
    """Yields the JSON response body for the result of an API call, in chunks.

    A result that has several pages yields several chunks. Any other result yields exactly one chunk.
    """
    if not isinstance(result, PagedResponse):
        yield encode_json_line(result)
        return
    first_page = next(result.parts)
    if not first_page.more:
        yield encode_json_line(first_page.as_map())
        return

    # Build one JSON object by hand: `{<fixed fields>,"<list name>":[<rows of all pages>]}`.
    unclosed_object = _encode_json(first_page.head)[:-1]
    comma = b"," if len(unclosed_object) > 1 else b""
    prefix = unclosed_object + comma + _encode_json(first_page.name) + b":["
    for page in chain((first_page,), result.parts):
        for start in range(0, len(page.items), _ROWS_PER_CHUNK):
            # Strip the `[` and `]` from each batch of rows, because all batches are parts of one long JSON list.
            yield prefix + _encode_json(page.rows(start, start + _ROWS_PER_CHUNK))[1:-1]
            prefix = b","
    yield b"]}\n"


class StreamFormat(NamedTuple):
    """A wire format for streaming responses, such as JSON Lines or server-sent events."""

    media_type: str
    encode_event: Callable[[Answer], bytes]
    heartbeat: bytes
    """The bytes to send as a keep-alive. They contain no event, so clients ignore them."""


def _encode_server_sent_event(message: Answer) -> bytes:
    """Encodes one message of a streaming response as a server-sent event (WHATWG HTML, 9.2).

    The message's `token` field, if present, marks its position in the stream. The token becomes the event's id, so that
    a browser can resume from that position after reconnecting.
    """
    token = message.get("token")
    head = f"id: {token}\n" if token else ""
    if "event" in message:
        head += f"event: {message['event']}\n"
    return head.encode() + b"data: " + _encode_json(message) + b"\n\n"


JSON_LINES = StreamFormat("application/jsonl", encode_json_line, b"\n")
EVENT_STREAM = StreamFormat("text/event-stream", _encode_server_sent_event, b": beat\n\n")

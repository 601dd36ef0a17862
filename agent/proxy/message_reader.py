"""Parses the bytes of one connection into the events of `messages`. This module does no I/O.

httptools (llhttp) parses headers and chunks. It is strict, and refuses what allows request smuggling: bare line feeds,
folded headers, control characters and ambiguous lengths. Each of its parsers sees only one block of headers or one
chunked body, because on a whole connection it would:

- not tell where a message ends, so the size of a head could not be limited exactly;
- parse all pipelined requests at once, however many a client sends;
- skip the body of a request that offers an upgrade, such as Java's POST with `Upgrade: h2c`;
- refuse methods that it does not know, yet accept extra spaces and RTSP in the first line.

Simple servers send sloppy heads, for example with a repeated `Content-Length`. If httptools refuses a worker's head,
the slower and more tolerant h11 reads it. That is safe, because a worker's connection ends with its response, and the
client gets a newly encoded head. A client's request gets no such second chance.
"""

from __future__ import annotations

import contextlib
import math
import re
import string
from collections.abc import Callable
from typing import cast

import h11
import httptools

from .messages import END, Event, HeaderList, RequestHead, ResponseHead, status_allows_body

# Maximum size of the head of a request or a response. Tokens and cookies take a few KiB.
MAX_HEAD_BYTES = 64 << 10
# This is enough for any 64-bit length. Only leading zeros could make a valid number longer.
_MAX_LENGTH_DIGITS = 20
# It also matches after a bare line feed, so that such a head is judged at once instead of after a timeout.
_END_OF_HEAD = re.compile(rb"\n\r?\n")
_REQUEST_LINE = re.compile(rb"([-!#$%&'*+.^_`|~0-9a-zA-Z]+) ([!-~]+) HTTP/(\d\.\d)\r\n")
_STATUS_LINE = re.compile(rb"HTTP/\d\.\d ([1-9]\d\d) ([ -~]*)\r\n")
# It only finds the size. httptools judges the line.
_CHUNK_SIZE_LINE = re.compile(rb"([0-9a-fA-F]++)[^\n]*+\n")
# httptools gets this in place of a message's own first line.
_PLAIN_FIRST_LINE = b"POST / HTTP/1.1\r\n"


class InvalidMessage(Exception):
    """The peer's bytes are not valid HTTP/1, or end in the middle of a message."""


class HeadTooLarge(InvalidMessage):
    """A head, or the trailers or an extension of a chunked body, exceeds `MAX_HEAD_BYTES`."""


class MessageReader:
    """Reads a client's requests, or after `expect_response_to` a worker's response. An error ends its use."""

    def __init__(self) -> None:
        self.unparsed: bytearray = bytearray()
        """The bytes that no event has covered yet. After an upgrade, they belong to the new protocol."""
        self._is_at_eof = False
        self._answered_request: RequestHead | None = None
        """The request whose response is read. It is None on a client's connection."""
        self._searched_bytes = 0
        """This many bytes of `unparsed` are known not to start the end of the head."""
        self._remaining_bytes: float | None = None
        """How much of a body without chunks is still to come. It is infinite if the body ends with the connection."""
        self._chunks: _ChunkDecoder | None = None
        """The decoder of the current body, if that is chunked."""

    def expect_response_to(self, request: RequestHead) -> None:
        self._answered_request = request

    def feed(self, data: bytes) -> None:
        """Takes the connection's next bytes, or b"" at EOF."""
        self.unparsed += data
        self._is_at_eof = not data

    @property
    def is_at_chunk_boundary(self) -> bool:
        """True if the bytes so far end exactly with a chunk of a body that goes on."""
        return self._chunks is not None and self._chunks.is_at_boundary and not self.unparsed

    def next_event(self) -> Event | None:
        """Returns the next event, or None if it needs more data.

        Raises InvalidMessage, or EOFError if the peer has closed the connection between two messages.
        """
        if self._chunks is not None:
            event = self._chunks.next_event(self.unparsed)
        elif self._remaining_bytes is not None:
            event = self._next_body_event(self._remaining_bytes)
        elif self.unparsed:
            event = self._next_head()
        elif self._is_at_eof:
            raise EOFError
        else:
            return None
        if event is END:
            self._chunks = self._remaining_bytes = None
        elif event is None and self._is_at_eof:
            raise InvalidMessage("the connection ends in the middle of a message")
        return event

    def _next_body_event(self, remaining_bytes: float) -> Event | None:
        if size := int(min(remaining_bytes, len(self.unparsed))):
            self._remaining_bytes = remaining_bytes - size
            return _take(self.unparsed, size)
        return END if remaining_bytes == 0 or (remaining_bytes == math.inf and self._is_at_eof) else None

    def _next_head(self) -> RequestHead | ResponseHead | None:
        if self.unparsed[0] <= ord(" "):  # A TLS handshake has no empty line, and would wait for its timeout.
            raise InvalidMessage("it starts with a space or a control character")
        end = _END_OF_HEAD.search(self.unparsed, self._searched_bytes, MAX_HEAD_BYTES)
        if end is None:
            if len(self.unparsed) > MAX_HEAD_BYTES:
                raise HeadTooLarge
            self._searched_bytes = max(0, len(self.unparsed) - len(b"\n\r"))
            return None
        self._searched_bytes = 0
        data = _take(self.unparsed, end.end())

        if self._answered_request is None:
            request = _parse_request(data)
            self._expect_body(request, default_length=0)
            return request
        response = _parse_response(data)
        if response.status_code == 101 and b"upgrade" not in self._answered_request.fields:
            raise InvalidMessage("it switches protocols unasked")
        if status_allows_body(response.status_code) and self._answered_request.method != b"HEAD":
            self._expect_body(response, default_length=math.inf)
        elif response.status_code >= 200:
            self._remaining_bytes = 0
        return response

    def _expect_body(self, head: RequestHead | ResponseHead, default_length: float) -> None:
        if encodings := head.values(b"transfer-encoding"):
            if b",".join(encodings).lower() != b"chunked":
                raise InvalidMessage("only the Transfer-Encoding chunked is supported")
            self._chunks = _ChunkDecoder(is_from_worker=isinstance(head, ResponseHead))
        elif (length := head.fields.get(b"content-length")) is None:
            self._remaining_bytes = default_length
        elif length.isdigit() and len(length) <= _MAX_LENGTH_DIGITS:
            self._remaining_bytes = int(length)
        else:
            raise InvalidMessage("Content-Length is not a length")


def _take(buffer: bytearray, size: int) -> bytes:
    """Removes the first `size` bytes from the buffer, and returns them."""
    data = bytes(buffer[:size])
    del buffer[:size]
    return data


def _parse_request(head: bytes) -> RequestHead:
    line = _REQUEST_LINE.match(head)
    if line is None:
        raise InvalidMessage("its first line is not a method, a target and a version, followed by CRLF")
    return RequestHead(line[1], line[2], line[3], headers=_parse_headers(head[line.end() :]))


def _parse_response(head: bytes) -> ResponseHead:
    if line := _STATUS_LINE.match(head):
        with contextlib.suppress(InvalidMessage):
            return ResponseHead(int(line[1]), line[2], headers=_parse_headers(head[line.end() :]))
    return _parse_sloppy_response(head)


def _parse_sloppy_response(head: bytes) -> ResponseHead:
    connection = h11.Connection(h11.CLIENT)
    # h11 reads a response only after it has sent a request, and a 101 only if that has offered an upgrade.
    connection.send(h11.Request(method="GET", target="/", headers=[("Host", "worker"), ("Upgrade", "websocket")]))
    connection.receive_data(head)
    try:
        response = cast("h11.Response | h11.InformationalResponse", connection.next_event())
    except h11.ProtocolError as error:
        raise InvalidMessage(str(error)) from None
    return ResponseHead(response.status_code, response.reason, headers=response.headers.raw_items())


class _HeaderCollector:
    """Receives the callbacks of httptools for one block of headers."""

    def __init__(self) -> None:
        self.headers: HeaderList = []

    def on_header(self, name: bytes, value: bytes) -> None:
        self.headers.append((name, value.rstrip(b" \t")))


def _parse_headers(block: bytes) -> HeaderList:
    """Parses the lines of a head after its first, with the empty line at the end. Raises InvalidMessage."""
    collector = _HeaderCollector()
    try:
        httptools.HttpRequestParser(collector).feed_data(_PLAIN_FIRST_LINE + block)
    except httptools.HttpParserUpgrade:
        pass  # The headers are complete. Whether the protocol changes is for the worker to say.
    except httptools.HttpParserError as error:
        raise InvalidMessage(str(error)) from None
    return collector.headers


class _ChunkCollector:
    """Receives the callbacks of httptools for one chunked body."""

    def __init__(self) -> None:
        self.pieces: list[bytes] = []
        self.on_body: Callable[[bytes], None] = self.pieces.append
        self.is_complete: bool = False

    def on_message_complete(self) -> None:
        self.is_complete = True


class _ChunkDecoder:
    """Decodes one chunked body. It drops chunk extensions and trailers.

    httptools must not see the next message, so the decoder finds the body's end first. It skips each chunk by its size,
    and never searches a payload, whose content therefore cannot raise the cost.
    """

    def __init__(self, *, is_from_worker: bool) -> None:
        self.is_at_boundary: bool = False
        """True if the decoded bytes end exactly with a chunk, and that is not the last."""
        self._rest_of_chunk: int = 0
        """How many bytes of the current chunk are still to come, with the CRLF after its payload."""
        self._is_in_trailers = False
        self._trailer_bytes = 0
        self._collector = _ChunkCollector()
        self._parser = httptools.HttpRequestParser(self._collector)
        if is_from_worker:  # Some servers pad the size of a chunk with spaces.
            self._parser.set_dangerous_leniencies(lenient_spaces_after_chunk_size=True)
        self._parser.feed_data(_PLAIN_FIRST_LINE + b"Transfer-Encoding: chunked\r\n\r\n")

    def next_event(self, buffer: bytearray) -> Event | None:
        """Removes the body's bytes from the buffer, and returns their payload. Then it returns `END`, or None."""
        collector = self._collector
        if not self._is_in_trailers:
            self._decode_chunks(buffer)
        if self._is_in_trailers:
            self._decode_trailers(buffer)
        if payload := b"".join(collector.pieces):
            collector.pieces.clear()
            return payload
        return END if collector.is_complete else None

    def _decode_chunks(self, buffer: bytearray) -> None:
        """Decodes up to the end of the last chunk's size line. An unfinished size line stays in the buffer."""
        end, available = self._rest_of_chunk, len(buffer)
        while end < available and (line := _CHUNK_SIZE_LINE.match(buffer, end)):
            end = line.end()
            if not (size := int(line[1], 16)):
                self._is_in_trailers = True
                break
            end += size + len(b"\r\n")
        self._rest_of_chunk = max(0, end - available)
        if data := _take(buffer, min(end, available)):
            self._parse(data)
            self.is_at_boundary = not (self._rest_of_chunk or self._is_in_trailers)
        if buffer and not self._is_in_trailers:
            if chr(buffer[0]) not in string.hexdigits:
                raise InvalidMessage("a chunk does not start with its size")
            if len(buffer) > MAX_HEAD_BYTES:
                raise HeadTooLarge

    def _decode_trailers(self, buffer: bytearray) -> None:
        while buffer and not self._collector.is_complete:
            # The body ends with an empty line. Stop after each line that may be empty, to leave the next message alone.
            size = buffer.find(b"\n", 0, 2) + 1
            if not size:
                line_end = buffer.find(b"\n\r\n")
                size = len(buffer) if line_end < 0 else line_end + len(b"\n\r\n")
            self._parse(_take(buffer, size))
            self._trailer_bytes += size
            if self._trailer_bytes > MAX_HEAD_BYTES:
                raise HeadTooLarge

    def _parse(self, data: bytes) -> None:
        try:
            self._parser.feed_data(data)
        except httptools.HttpParserError as error:
            raise InvalidMessage(str(error)) from None

"""The proxy's HTTP parser, on input that is unusual or malformed."""

import random
import runpy
import sys
from pathlib import Path

import pytest
from shoal.agent.proxy.message_reader import MAX_HEAD_BYTES, HeadTooLarge, InvalidMessage, MessageReader
from shoal.agent.proxy.messages import END, RequestHead, encode_request_head

POST = b"POST / HTTP/1.1\r\nHost: a\r\n"
CHUNKED = b"Transfer-Encoding: chunked\r\n\r\n"
OK = b"HTTP/1.1 200 OK\r\n"


def events_of(data, answers=None, piece_bytes=1 << 16):
    """Reads until the data runs out or a response ends. `answers` is the method of the request, for a response."""
    reader, events = MessageReader(), []
    if answers:
        reader.expect_response_to(RequestHead(answers, b"/", headers=[]))
    for start in range(0, len(data), piece_bytes):
        reader.feed(data[start : start + piece_bytes])
        while not (answers and END in events) and (event := reader.next_event()) is not None:
            events.append(event)
    return events


def test_mutated_messages_are_refused_or_read_as_h11_reads_them():
    target = runpy.run_path(str(Path(__file__).parents[3] / "fuzz" / "targets.py"))["TARGETS"]["proxy"]()
    chance, seeds = random.Random(1), target.seeds()
    words = b"", b" ", b"\t", b"\r", b"\n", b"\r\n", b"\r\n ", b",", b";", b":", b"0", b"\0", b"\xff", CHUNKED[:-2]
    for _ in range(3000):
        data = bytearray(chance.choice(seeds))
        for _ in range(chance.randint(1, 2)):
            start = chance.randrange(len(data))
            data[start : start + chance.choice([0, 0, 1, 2])] = chance.choice(words)
        target.check(bytes(data))


@pytest.mark.parametrize("method", [b"FOO", b"get", b"M-SEARCH"])
def test_any_method_is_accepted(method):
    assert events_of(POST.replace(b"POST", method) + b"\r\n") == [
        RequestHead(method, b"/", headers=[(b"Host", b"a")]),
        END,
    ]


@pytest.mark.parametrize(
    "data",
    [
        b"\x16\x03\x01",
        b"GET / RTSP/1.0\r\n\r\n",
        b"GET / HTTP/1.1\nHost: a\n\n",
        POST + b"A:\r\n b\r\n\r\n",
        POST + b"Content-Length: 1\r\nContent-Length: 1\r\n\r\n",
        POST + b"Content-Length: %b\r\n\r\n" % (b"0" * 5000),
        POST + b"Connection: upgrade\r\nUpgrade: h2c\r\nTransfer-Encoding: gzip\r\n\r\n",
        POST + CHUNKED + b"1 \r\n",
        POST + CHUNKED + b"x",
        POST + CHUNKED + 20 * b"f" + b"\r\n",
        POST + CHUNKED + b"0\r\n\n",
    ],
    ids=lambda data: repr(data[-30:]),
)
def test_malformed_request_is_refused_without_waiting_for_more(data):
    with pytest.raises(InvalidMessage):
        events_of(data)


@pytest.mark.parametrize(
    ("start", "filler"),
    [
        (b"GET /", b"a"),
        (POST + b"A:", b" "),
        (POST, b"A:\r\n"),
        (POST + CHUNKED + b"1;", b"a"),
        (POST + CHUNKED, b"0"),
        (POST + CHUNKED + b"0\r\n", b"A: b\r\n"),
    ],
    ids=["target", "spaces", "headers", "chunk extension", "chunk size", "trailers"],
)
def test_endless_head_or_framing_is_refused_at_the_size_limit(start, filler):
    with pytest.raises(HeadTooLarge):
        events_of(start + filler * (MAX_HEAD_BYTES // len(filler) + 1), piece_bytes=1000)


def test_pipelined_requests_stay_unparsed_until_their_turn():
    reader, request = MessageReader(), POST + CHUNKED + b"4\r\n\r\n\r\n\r\n0\r\n\r\n"
    reader.feed(3 * request)
    assert [reader.next_event() for _ in range(3)][1:] == [b"\r\n\r\n", END]
    assert reader.unparsed == 2 * request


@pytest.mark.parametrize(
    "data",
    [
        b"HTTP/1.0 200\nContent-Length: 2\n\nok",
        OK + b"Content-Length: 2\r\nContent-Length: 2\r\n\r\nok",
        OK + b"A: b\r\n c\x1b\r\nContent-Length: 2\r\n\r\nokjunk",
        OK + b"Content-Length: 9\r\n" + CHUNKED + b"2  \r\nok\r\n0\r\n\r\njunk",
    ],
    ids=["bare line feeds", "repeated length", "folded header", "length beside padded chunks"],
)
def test_sloppy_response_of_a_worker_is_read(data):
    head, *body = events_of(data, answers=b"GET")
    assert (head.status_code, body) == (200, [b"ok", END])


@pytest.mark.parametrize(("method", "status"), [(b"HEAD", b"200"), (b"GET", b"204"), (b"GET", b"304")])
@pytest.mark.parametrize("framing", [b"\r\n", b"Content-Length: 9\r\n\r\n", CHUNKED])
def test_response_that_cannot_have_a_body_ends_with_its_head(method, status, framing):
    assert events_of(OK.replace(b"200", status) + framing, answers=method)[1:] == [END]


def test_worker_may_not_switch_protocols_unasked():
    with pytest.raises(InvalidMessage, match="unasked"):
        events_of(b"HTTP/1.1 101 Switching Protocols\r\n\r\n", answers=b"GET")


@pytest.mark.parametrize("value", [b"a\r\nB: c", b"a\n", b"a\r"])
def test_header_with_a_line_break_is_never_encoded(value):
    with pytest.raises(ValueError, match="line break"):
        encode_request_head(RequestHead(b"GET", b"/", headers=[(b"A", value)]))


@pytest.mark.parametrize("content", [b"\r\n", b"\n", b"\r\n0\r\n\r\n"])
def test_steps_for_a_chunked_body_do_not_depend_on_its_content(content):
    def calls_for(unit):
        payload, calls = (unit * 50_000)[:50_000], []
        data = POST + CHUNKED + 4 * (b"%x\r\n%b\r\n" % (len(payload), payload)) + b"0\r\n\r\n"
        sys.setprofile(lambda *_: calls.append(None))
        try:
            events = events_of(data)
        finally:
            sys.setprofile(None)
        assert (b"".join(events[1:-1]), events[-1]) == (4 * payload, END)
        return len(calls)

    assert calls_for(content) < 2 * calls_for(b"a")


@pytest.mark.parametrize("seed", range(5))
def test_chunked_bodies_arrive_whole_however_they_are_cut_and_whatever_they_contain(seed):
    chance = random.Random(seed)
    words = b"\r\n", b"\n", b"0", b"a", b"0\r\n\r\n", POST
    data, bodies = b"", []
    for _ in range(30):
        chunks = [b"".join(chance.choices(words, k=chance.randint(1, 9))) for _ in range(chance.randint(0, 4))]
        size_line = chance.choice([b"%x\r\n", b"00%X\r\n", b'%x;a="0";b\r\n'])
        data += POST + CHUNKED + b"".join(size_line % len(chunk) + chunk + b"\r\n" for chunk in chunks)
        data += size_line % 0 + chance.choice([b"", b"A: b\r\n"]) + b"\r\n"
        bodies.append(b"".join(chunks))
    for piece_bytes in (1, 2, 3, 7, 50, len(data)):
        found = []
        for event in events_of(data, piece_bytes=piece_bytes):
            if isinstance(event, RequestHead):
                found.append(b"")
            elif event is not END:
                found[-1] += event
        assert found == bodies

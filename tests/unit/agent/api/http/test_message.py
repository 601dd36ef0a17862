"""Parsing of HTTP requests: valid ones, refused ones, and the same result however the bytes are split."""

import pytest
from shoal.agent.api.http import message
from shoal.agent.api.http.faults import HttpFault
from shoal.agent.api.http.message import HttpServerCodec

HOST = b"Host: localhost\r\n"


def request(line=b"GET /v1/members HTTP/1.1", *headers, host=HOST, body=b""):
    return line + b"\r\n" + host + b"".join(header + b"\r\n" for header in headers) + b"\r\n" + body


def read(data, step=None):
    """Answers all requests of one connection. Returns them, and the fault or the reason that ended the connection."""
    exchange, found = HttpServerCodec(), []
    pieces = [data] if step is None else [data[at : at + step] for at in range(0, len(data), step)]
    try:
        for piece in pieces:
            exchange.feed(piece)
            while (asked := exchange.parse_next_request()) is not None:
                found.append(asked)
                exchange.encode_response(200, {}, b"ok")
                if not exchange.prepare_for_next_request():
                    return found, "closed"
    except HttpFault as fault:
        return found, int(fault.status)
    return found, exchange.request_stage


def test_request_is_parsed_into_path_query_and_headers():
    asked, stage = read(request(b"GET /v1/nodes/a%2Fb?x=1&y=%C3%A4&z HTTP/1.1", b"X-A: 1", b"X-A: 2"))
    assert stage == "idle"
    assert asked[0].path == ("v1", "nodes", "a/b")
    assert asked[0].query == (("x", "1"), ("y", "ä"), ("z", ""))
    assert asked[0].headers["x-a"] == "1, 2"
    assert asked[0].authority == "localhost"


def test_requirement_in_a_query_string_needs_only_its_spaces_encoded():
    (asked,), _ = read(request(b"GET /v1/find?requirement=ram_mb>=16GiB,region=us+east HTTP/1.1"))
    assert asked.query == (("requirement", "ram_mb>=16GiB,region=us east"),)


STREAMS = [
    request() + request(b"GET /healthz HTTP/1.1"),
    request(b"POST /v1/find HTTP/1.1", b"Content-Length: 2", body=b"{}") + request(),
    request(b"POST /v1/find HTTP/1.1", b"Transfer-Encoding: chunked", body=b"1\r\n{\r\n1\r\n}\r\n0\r\n\r\n"),
    b"\r\n" + request(),
    request(b"GET /v1/find HTTP/1.0", host=b""),
    request(b"GET http://localhost:7932/v1/find HTTP/1.1"),
    request(b"POST /v1/find HTTP/1.1", b"Content-Length: 3", b"Content-Length: 4", body=b"{}"),
    request(b"GET /v1/find HTTP/1.1", b"A: b\x00c"),
    b"nonsense\r\n\r\n",
]


@pytest.mark.parametrize("stream", STREAMS, ids=range(len(STREAMS)))
@pytest.mark.parametrize("step", [1, 2, 3, 7, 100])
def test_parsing_gives_the_same_result_however_the_bytes_are_split(stream, step):
    assert read(stream, step) == read(stream)


def test_body_is_read_with_content_length_or_chunked_encoding():
    for framing, body in (
        (b"Content-Length: 8", b'{"a": 1}'),
        (b"Transfer-Encoding: chunked", b'8\r\n{"a": 1}\r\n0\r\n\r\n'),
    ):
        (asked,), _ = read(request(b"POST /v1/find HTTP/1.1", framing, body=body))
        assert asked.body == b'{"a": 1}'


# Known request-smuggling attacks, which some programs read in two ways. The second request must never be answered.
SMUGGLED = request(b"POST /v1/leave HTTP/1.1", b"Content-Length: 0")
SMUGGLING = {
    "both framings": [b"Content-Length: 4", b"Transfer-Encoding: chunked"],
    "two lengths": [b"Content-Length: 0", b"Content-Length: 5"],
    "two equal lengths": [b"Content-Length: 0", b"Content-Length: 0"],
    "a list of lengths": [b"Content-Length: 0, 0"],
    "a signed length": [b"Content-Length: +0"],
    "a length in hexadecimal": [b"Content-Length: 0x0"],
    "a length with an underscore": [b"Content-Length: 1_0"],
    "two codings": [b"Transfer-Encoding: chunked", b"Transfer-Encoding: identity"],
    "a coding that is hidden": [b"Transfer-Encoding: xchunked"],
    "a coding in a list": [b"Transfer-Encoding: gzip, chunked"],
    "a tab before the coding": [b"Transfer-Encoding:\x0bchunked"],
    "a space before the colon": [b"Content-Length : 0"],
    "a folded header": [b"X: a\r\n Content-Length: 9"],
    "a bare line feed": [b"X: a\nContent-Length: 9"],
    "a bare carriage return": [b"X: a\rContent-Length: 9"],
    "two hosts": [b"Host: other"],
    "a name that is none": [b"Content Length: 9"],
}


@pytest.mark.parametrize("headers", SMUGGLING.values(), ids=SMUGGLING)
def test_ambiguous_framing_that_allows_request_smuggling_is_rejected(headers):
    found, end = read(request(b"POST /v1/find HTTP/1.1", *headers) + SMUGGLED)
    assert found == []
    assert end in (400, 501)


def test_data_pipelined_after_a_chunked_request_is_never_parsed():
    chunked = request(b"POST /v1/find HTTP/1.1", b"Transfer-Encoding: chunked", body=b"0\r\n\r\n")
    found, end = read(chunked + SMUGGLED)
    assert [asked.path for asked in found] == [("v1", "find")]
    assert end == "closed"


@pytest.mark.parametrize(
    "chunks",
    [
        b"0\n\n",
        b"2\r\n{}XX0\r\n\r\n",
        b"-1\r\n\r\n",
        b"0x2\r\n{}\r\n0\r\n\r\n",
        b"2 2\r\n{}\r\n",
        b"ffffffffffffffffff\r\n",
    ],
)
def test_request_with_malformed_chunked_encoding_is_never_accepted(chunks):
    found, end = read(request(b"POST /v1/find HTTP/1.1", b"Transfer-Encoding: chunked", body=chunks + b"x" * 9999))
    assert (found, end) in (([], 400), ([], 413), ([], "body"))


OVERSIZED = [
    (b"GET /" + b"a" * message.MAX_REQUEST_LINE_BYTES + b" HTTP/1.1\r\n", 414),
    (b"GET /" + b"a" * 3 * message.MAX_REQUEST_LINE_BYTES, 414),
    (request(b"GET / HTTP/1.1", b"X: " + b"a" * message.MAX_HEAD_BYTES), 431),
    (request(b"GET / HTTP/1.1", *[b"X: a"] * (message.MAX_HEADER_COUNT + 2)), 431),
    (b"GET / HTTP/1.1\r\n" + b"X: " + b"a" * message.MAX_HEAD_BYTES, 431),
    (request(b"POST / HTTP/1.1", b"Content-Length: %d" % (message.MAX_BODY_BYTES + 1)), 413),
    (request(b"POST / HTTP/1.1", b"Content-Length: " + b"9" * 30), 400),
    (request(b"GET /?" + b"&".join(b"a=1" for _ in range(message.MAX_QUERY_FIELDS + 1)) + b" HTTP/1.1"), 400),
]


@pytest.mark.parametrize(("data", "status"), OVERSIZED, ids=range(len(OVERSIZED)))
def test_oversized_request_is_rejected_before_it_is_buffered(data, status):
    assert read(data) == ([], status)


def test_chunked_body_over_the_size_limit_gets_413():
    chunk = b"%x\r\n" % 60_000 + b"a" * 60_000 + b"\r\n"
    exchange = HttpServerCodec()
    exchange.feed(request(b"POST / HTTP/1.1", b"Transfer-Encoding: chunked"))
    for _ in range(message.MAX_BODY_BYTES // 60_000):
        exchange.feed(chunk)
        assert exchange.parse_next_request() is None
    exchange.feed(chunk)
    with pytest.raises(HttpFault) as caught:
        exchange.parse_next_request()
    assert caught.value.status == 413


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (b"GET / HTTP/1.1\r\n\r\n", 400),
        (request(b"GET / HTTP/2.0"), 505),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", 505),
        (request(b"GET %ff HTTP/1.1"), 400),
        (request(b"GET /%ff HTTP/1.1"), 400),
        (request(b"GET /?a=%ff HTTP/1.1"), 400),
        (request(b"GET  / HTTP/1.1"), 400),
        (request(b"POST / HTTP/1.0", b"Transfer-Encoding: chunked"), 400),
        (b"\x16\x03\x01\x02\x00\x01\x00\r\n\r\n", 400),
    ],
)
def test_malformed_request_gets_the_matching_error_status(data, status):
    found, end = read(data)
    assert (found, end) == ([], status)


def test_eof_in_the_middle_of_a_request_raises_an_http_fault():
    for begun in (b"GET / HT", request(b"POST / HTTP/1.1", b"Content-Length: 5", body=b"{}")):
        exchange = HttpServerCodec()
        exchange.feed(begun)
        assert exchange.parse_next_request() is None
        exchange.feed(b"")
        with pytest.raises(HttpFault, match="ended in the middle of"):
            exchange.parse_next_request()
    exchange = HttpServerCodec()
    exchange.feed(b"")
    assert exchange.parse_next_request() is None
    assert exchange.is_input_exhausted


def test_request_with_expect_100_continue_gets_the_interim_response():
    exchange = HttpServerCodec()
    exchange.feed(request(b"POST /v1/find HTTP/1.1", b"Content-Length: 2", b"Expect: 100-continue"))
    assert exchange.parse_next_request() is None
    assert exchange.is_client_awaiting_100_continue
    assert exchange.encode_100_continue().startswith(b"HTTP/1.1 100 ")
    assert not exchange.is_client_awaiting_100_continue
    exchange.feed(b"{}")
    assert exchange.parse_next_request().body == b"{}"


def test_head_response_has_a_content_length_but_no_body():
    exchange = HttpServerCodec()
    exchange.feed(request(b"HEAD / HTTP/1.1"))
    exchange.parse_next_request()
    answer = exchange.encode_response(200, {"content-type": "text/plain"}, b"hello")
    assert answer.endswith(b"\r\n\r\n")
    assert b"content-length: 5" in answer
    assert exchange.prepare_for_next_request()


def test_date_header_uses_the_http_date_format(monkeypatch):
    monkeypatch.setattr(message.time, "time", lambda: 784111777)
    assert b"\r\ndate: Sun, 06 Nov 1994 08:49:37 GMT\r\n" in HttpServerCodec().encode_response(400, {}, b"", close=True)

import msgpack
import pytest
from shoal.agent.errors import BadFrame, Refused
from shoal.agent.protocol.frames import REPLY_BYTES, REQUEST_BYTES, FrameReader, encode


def frame(value):
    payload = msgpack.packb(value)
    return len(payload).to_bytes(4, "little") + payload


def test_a_frame_is_a_little_endian_length_and_a_msgpack_map():
    data = encode({"id": 1, "call": "members"}, REQUEST_BYTES)
    assert data[:4] == (len(data) - 4).to_bytes(4, "little")
    assert msgpack.unpackb(data[4:]) == {"id": 1, "call": "members"}


def test_pipelined_frames_come_out_in_order():
    reader = FrameReader(REQUEST_BYTES)
    reader.feed(b"".join(encode({"id": number}, REQUEST_BYTES) for number in range(3)))
    assert [reader.next_message() for _ in range(4)] == [{"id": 0}, {"id": 1}, {"id": 2}, None]
    assert reader.pending == 0


def test_frame_reader_drops_a_consumed_large_frame_from_its_buffer():
    reader = FrameReader(REPLY_BYTES)
    reader.feed(encode({"text": "x" * 100_000}, REPLY_BYTES) + encode({"id": 1}, REPLY_BYTES)[:-1])
    assert reader.next_message() is not None
    assert len(reader._buffer) == reader.pending < 20


def test_encoding_an_oversized_frame_is_refused():
    with pytest.raises(Refused, match="the limit is 1048576"):
        encode({"text": "x" * REQUEST_BYTES}, REQUEST_BYTES)


@pytest.mark.parametrize(
    ("data", "says"),
    [
        (b"\xff\xff\xff\xff", "4294967295 bytes"),
        (b"HTTP/1.1 400 Bad Request\r\n", "use api.sock instead of http.sock"),
        ((REQUEST_BYTES + 1).to_bytes(4, "little"), "the limit is 1048576"),
        (b"\x01\x00\x00\x00\xc1", "not valid msgpack"),
        (b"\x00\x00\x00\x00", "not valid msgpack"),
        (frame([1, 2]), "as the message, got list"),
        (frame(7), "as the message, got int"),
        (frame({1: 2}), "not valid msgpack"),
        (frame({b"id": 2}), "keys must be strings"),
        (frame({"id": msgpack.ExtType(5, b"x")}), "extension type 5"),
        (frame({"id": 1})[:-1].replace(b"\x05", b"\x04", 1), "not valid msgpack"),
        (b"\x03\x00\x00\x00\x81\xa1\xff", "not valid msgpack"),
        (b"GET / HTTP/1.1\r\n\r\n", "bytes; the limit is"),
    ],
)
def test_invalid_frame_raises_bad_frame_with_an_explanation(data, says):
    reader = FrameReader(REQUEST_BYTES)
    reader.feed(data)
    with pytest.raises(BadFrame, match=says):
        reader.next_message()


def test_frame_reader_keeps_failing_and_buffers_nothing_after_a_bad_frame():
    reader = FrameReader(REQUEST_BYTES)
    reader.feed(encode({"id": 1}, REQUEST_BYTES) + b"\xff" * 100)
    assert reader.next_message() == {"id": 1}
    for _ in range(2):
        with pytest.raises(BadFrame, match="4294967295"):
            reader.next_message()
    reader.feed(encode({"id": 2}, REQUEST_BYTES))
    assert reader.pending == 0


def test_deeply_nested_message_raises_bad_frame():
    payload = b"\x81\xa1a" + b"\x91" * 100_000 + b"\x00"
    reader = FrameReader(REQUEST_BYTES)
    reader.feed(len(payload).to_bytes(4, "little") + payload)
    with pytest.raises(BadFrame):
        reader.next_message()

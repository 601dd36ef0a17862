from __future__ import annotations

import pytest
from shoal.gossip.values.errors import FrameRefused
from shoal.gossip.wire.frames import PlainFrameCodec


def test_a_plain_frame_adds_8_bytes_and_unwraps_to_its_payload():
    frames = PlainFrameCodec("blue")
    assert frames.unwrap(frames.wrap(b"news")) == b"news"
    assert frames.unwrap(frames.wrap(b"")) == b""
    assert len(frames.wrap(b"")) == 8


def test_a_frame_of_another_cluster_is_refused():
    with pytest.raises(FrameRefused, match="wrong key or cluster"):
        PlainFrameCodec("green").unwrap(PlainFrameCodec("blue").wrap(b"news"))


@pytest.mark.parametrize(
    ("frame", "place"),
    [
        (b"", "frame magic"),
        (b"GET / HTTP/1.1\r\n\r\n", "frame magic"),
        (b"\xb6\x5a\x02\x00news1234", "frame version"),
        (b"\xb6\x5a\x01\x07news1234", "wrong key or cluster"),
        (b"\xb6\x5a\x01\x00", "wrong key or cluster"),
        (b"\xb6\x5a\x01\x00abc", "wrong key or cluster"),
    ],
)
def test_an_invalid_frame_is_refused_with_the_reason(frame, place):
    with pytest.raises(FrameRefused) as refused:
        PlainFrameCodec("blue").unwrap(frame)
    assert refused.value.path == place


def test_every_single_bit_flip_is_refused():
    frames = PlainFrameCodec("blue")
    frame = frames.wrap(bytes(range(100)))
    for bit in range(len(frame) * 8):
        flipped = bytearray(frame)
        flipped[bit // 8] ^= 1 << bit % 8
        with pytest.raises(FrameRefused):
            frames.unwrap(bytes(flipped))

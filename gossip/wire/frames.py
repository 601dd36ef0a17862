"""Frames: the bytes around a message in a datagram or stream. This module has the plain form, `seal` the encrypted one.

    magic 2 | version u8 | key id u8 | payload | CRC-32 over header, cluster name and payload

The checksum detects damage and packets of another cluster. It does not stop an attacker.

`state/core` wraps each message that is sent; `engine/packet_reader` unwraps received datagrams and requests.
"""

from __future__ import annotations

from typing import Protocol
from zlib import crc32

from ..values.errors import FrameRefused
from ..values.member import Address

MAGIC = b"\xb6\x5a"  # not ASCII, so that no text protocol begins with it
VERSION = 1
PLAIN_KEY_ID = 0
HEADER_BYTES = 4
_CRC_BYTES = 4
SEAL_BYTES = 28  # bytes of nonce and tag in an encrypted frame
IP_UDP_HEADER_BYTES = 28  # bytes of the IPv4 and UDP headers
# The reason reported for a packet with another encryption key or cluster name. It appears in the error message, and in
# the name of the counter for such packets.
WRONG_KEY = "wrong key or cluster"
# Maximum size of a datagram. With the IP and UDP headers, it fits the IPv6 minimum MTU (1280). Larger packets could be
# fragmented, and many networks drop fragments.
DATAGRAM_BYTES = 1200
# The payload limit is equal for plain and encrypted frames, so that switching encryption on changes no other limit.
PAYLOAD_BYTES = DATAGRAM_BYTES - HEADER_BYTES - SEAL_BYTES


class FrameCodec(Protocol):
    """Wraps a message in a frame, which has a checksum or is encrypted, and unwraps received frames."""

    @property
    def overhead(self) -> int:
        """Bytes that a frame adds to its payload."""
        ...

    def wrap(self, payload: bytes, to: Address | None = None, /) -> bytes:
        """Wraps a message for sending as a datagram to the address `to`."""
        ...

    def wrap_stream(self, payload: bytes, to: Address | None = None, /) -> bytes:
        """Wraps a message for sending over TCP."""
        ...

    def unwrap(self, frame: bytes, source: Address | None = None, /) -> bytes:
        """Verifies a packet received over UDP or TCP, and returns the message in it. Raises FrameRefused."""
        ...

    def renew(self) -> None:
        """Starts new nonces, because a copy of this process (a restored snapshot, a clone) may use the same ones."""
        ...


class PlainFrameCodec:
    """Wraps and unwraps the frames of a cluster without encryption. They have only a checksum."""

    overhead = HEADER_BYTES + _CRC_BYTES

    def __init__(self, cluster: str) -> None:
        self._header = MAGIC + bytes((VERSION, PLAIN_KEY_ID))
        self._seed = crc32(cluster.encode(), crc32(self._header))

    def wrap(self, payload: bytes, _to: Address | None = None, /) -> bytes:
        return self._header + payload + crc32(payload, self._seed).to_bytes(_CRC_BYTES, "big")

    wrap_stream = wrap

    def unwrap(self, frame: bytes, _source: Address | None = None, /) -> bytes:
        check_frame_header(frame)
        if frame[3] != PLAIN_KEY_ID:
            raise FrameRefused(WRONG_KEY, "an unencrypted packet (this node has no key)", "an encrypted one")
        payload = frame[HEADER_BYTES:-_CRC_BYTES]
        if len(frame) < HEADER_BYTES + _CRC_BYTES or crc32(payload, self._seed) != int.from_bytes(frame[-4:], "big"):
            raise FrameRefused(WRONG_KEY, "a packet with this cluster's checksum", "another checksum")
        return payload

    def renew(self) -> None:
        """Does nothing: plain frames have no nonces."""


def check_frame_header(frame: bytes) -> None:
    """Raises FrameRefused unless the frame has shoal's magic and version."""
    if len(frame) < HEADER_BYTES or not frame.startswith(MAGIC):
        raise FrameRefused("frame magic", "a shoal packet", frame[:HEADER_BYTES])
    if frame[2] != VERSION:
        raise FrameRefused("frame version", f"version {VERSION}", frame[2])

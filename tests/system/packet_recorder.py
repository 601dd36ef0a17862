"""Records the datagrams that the switch of `network_lab` sends to a host, and sends them again, unchanged or damaged.

The host cannot distinguish them from packets of its peers, because they have the same source addresses.
"""

import ctypes
import os
import select
import socket
import threading

from network_lab import NAMESPACES, PORT

_EVERYTHING = 0x0003
_OUTGOING = 4
_CLONE_NEWNET = 0x40000000
_ETHERNET, _IP, _UDP = 14, 20, 8
HEADERS = _ETHERNET + _IP + _UDP
_FRAME_BYTES = 2048


def within(namespace, make):
    """Returns `make()`, called in that network namespace. A socket stays in the namespace where it was made."""
    made = []

    def enter():
        handle = os.open(NAMESPACES / namespace, os.O_RDONLY)
        try:
            # Only this thread enters the namespace, and it ends afterwards.
            if ctypes.CDLL(None, use_errno=True).setns(handle, _CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")
            made.append(make())
        finally:
            os.close(handle)

    thread = threading.Thread(target=enter)
    thread.start()
    thread.join()
    return made[0]


class Recorder:
    """Records the packets to one host, as a context manager. `play` sends packets to the same host."""

    def __init__(self, switch, cable):
        # With a protocol from the start, the socket would also get the frames of all other cables until it is bound.
        self._sock = within(switch, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0))
        self._sock.bind((cable, _EVERYTHING))
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._record, daemon=True)
        self.frames = []

    def __enter__(self):
        self._thread.start()
        return self

    def __exit__(self, *_exception):
        self.stop()
        self._sock.close()

    def stop(self):
        """Stops the recording, so that the packets that `play` sends are not recorded."""
        self._stopping.set()
        if self._thread.is_alive():
            self._thread.join()

    def play(self, payload_of, frame):
        """Sends a recorded frame with the payload that `payload_of` makes from the original one."""
        self._sock.send(with_payload(frame, payload_of(frame[HEADERS:])))

    def _record(self):
        while not self._stopping.is_set():
            if select.select([self._sock], [], [], 0.1)[0]:
                frame, (_, _, kind, *_) = self._sock.recvfrom(_FRAME_BYTES)
                if kind == _OUTGOING and _is_gossip(frame):
                    self.frames.append(frame)


def _is_gossip(frame):
    is_udp = frame[12:14] == b"\x08\x00" and frame[_ETHERNET] == 0x45 and frame[_ETHERNET + 9] == socket.IPPROTO_UDP
    return is_udp and frame[_ETHERNET + _IP + 2 : _ETHERNET + _IP + 4] == PORT.to_bytes(2, "big")


def with_payload(frame, payload):
    """Returns the datagram with another payload. It has no UDP checksum, which IPv4 allows."""
    ethernet, ip = frame[:_ETHERNET], bytearray(frame[_ETHERNET : _ETHERNET + _IP])
    ip[2:4] = (_IP + _UDP + len(payload)).to_bytes(2, "big")
    ip[10:12] = bytes(2)
    ip[10:12] = _checksum(ip).to_bytes(2, "big")
    ports = frame[_ETHERNET + _IP : _ETHERNET + _IP + 4]
    return ethernet + ip + ports + (_UDP + len(payload)).to_bytes(2, "big") + bytes(2) + payload


def _checksum(header):
    total = sum(int.from_bytes(header[at : at + 2], "big") for at in range(0, len(header), 2))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF

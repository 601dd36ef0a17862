"""Records the gossip datagrams that a host of the virtual network receives, and replays them, unchanged or damaged.

The host cannot distinguish replayed datagrams from its peers' real datagrams, because the source addresses are the
same.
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
    """Calls `make()` inside the named network namespace, and returns the result.

    Use this to create a socket there. A socket stays in the namespace in which it was created.
    """
    results = []

    def enter():
        namespace_fd = os.open(NAMESPACES / namespace, os.O_RDONLY)
        try:
            # setns affects only this temporary thread, so the rest of the process stays in its own namespace.
            if ctypes.CDLL(None, use_errno=True).setns(namespace_fd, _CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), f"cannot enter {namespace}")
            results.append(make())
        finally:
            os.close(namespace_fd)

    thread = threading.Thread(target=enter)
    thread.start()
    thread.join()
    return results[0]


class Recorder:
    """A context manager that records, in `frames`, the gossip datagrams that the virtual switch sends to one host.

    `switch` is the switch's network namespace, and `cable` is the name of its interface to the host. `play` sends a
    recorded frame to the same host again.
    """

    def __init__(self, switch, cable):
        # Create the socket with protocol 0, and choose the protocol only in `bind`. Otherwise the socket would receive
        # the frames of all interfaces until it is bound.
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
        """Sends a recorded Ethernet frame again, with its UDP payload replaced by `payload_of(original_payload)`."""
        self._sock.send(with_payload(frame, payload_of(frame[HEADERS:])))

    def _record(self):
        while not self._stopping.is_set():
            if select.select([self._sock], [], [], 0.1)[0]:
                frame, (_, _, kind, *_) = self._sock.recvfrom(_FRAME_BYTES)
                if kind == _OUTGOING and _is_gossip_datagram(frame):
                    self.frames.append(frame)


def _is_gossip_datagram(frame):
    """Returns whether an Ethernet frame holds a UDP datagram to the gossip port, in an IPv4 packet without options."""
    is_udp = frame[12:14] == b"\x08\x00" and frame[_ETHERNET] == 0x45 and frame[_ETHERNET + 9] == socket.IPPROTO_UDP
    return is_udp and frame[_ETHERNET + _IP + 2 : _ETHERNET + _IP + 4] == PORT.to_bytes(2, "big")


def with_payload(frame, payload):
    """Returns a copy of an Ethernet frame with its UDP payload replaced.

    The UDP checksum is omitted, which IPv4 allows.
    """
    ethernet, ip = frame[:_ETHERNET], bytearray(frame[_ETHERNET : _ETHERNET + _IP])
    # Update the IP header's total length. Then recompute its checksum, with the checksum field set to zero.
    ip[2:4] = (_IP + _UDP + len(payload)).to_bytes(2, "big")
    ip[10:12] = bytes(2)
    ip[10:12] = _ip_header_checksum(ip).to_bytes(2, "big")
    ports = frame[_ETHERNET + _IP : _ETHERNET + _IP + 4]
    return ethernet + ip + ports + (_UDP + len(payload)).to_bytes(2, "big") + bytes(2) + payload


def _ip_header_checksum(header):
    total = sum(int.from_bytes(header[offset : offset + 2], "big") for offset in range(0, len(header), 2))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    return ~total & 0xFFFF

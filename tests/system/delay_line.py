"""Forwards Ethernet frames between two interfaces with a fixed delay, until its standard input is closed.

Tests use this program to add latency, because not every kernel has netem.

    python delay_line.py SECONDS INTERFACE INTERFACE
"""

import collections
import select
import socket
import sys
import time

# These constants for raw sockets are from packet(7). The option PACKET_VNET_HDR is needed because of checksum
# offloading: it tells the kernel that a forwarded frame's checksum has yet to be computed.
ALL_PROTOCOLS, SOL_PACKET, PACKET_VNET_HDR = 3, 263, 15


def tap(interface):
    """Returns a raw socket that receives and sends the Ethernet frames of this interface."""
    end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    end.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    end.bind((interface, ALL_PROTOCOLS))
    return end


def main():
    """Forwards each Ethernet frame to the other interface after the delay, until standard input is closed."""
    delay = float(sys.argv[1])
    left, right = map(tap, sys.argv[2:])
    # Each entry is a tuple of the time at which to send a frame, the destination socket, and the frame.
    pending = collections.deque()
    while True:
        timeout = max(0, pending[0][0] - time.monotonic()) if pending else None
        readable, _, _ = select.select([sys.stdin, left, right], [], [], timeout)
        for source in readable:
            if source is sys.stdin:
                return
            destination = right if source is left else left
            pending.append((time.monotonic() + delay, destination, source.recv(1 << 17)))
        while pending and pending[0][0] <= time.monotonic():
            _, destination, frame = pending.popleft()
            destination.send(frame)


if __name__ == "__main__":
    main()

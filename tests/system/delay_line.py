"""Forwards Ethernet frames between two interfaces with a fixed delay, until its standard input is closed.

Tests use this program to add latency, because not every kernel has netem.

    python delay_line.py SECONDS INTERFACE INTERFACE
"""

import collections
import select
import socket
import sys
import time

# These constants are from packet(7). PACKET_VNET_HDR puts a virtio header before each frame, which preserves the
# sender's request to offload the checksum to the network card.
ALL_PROTOCOLS, SOL_PACKET, PACKET_VNET_HDR = 3, 263, 15


def tap(interface):
    """Returns a raw socket that receives and sends the Ethernet frames of this interface."""
    end = socket.socket(socket.AF_PACKET, socket.SOCK_RAW)
    end.setsockopt(SOL_PACKET, PACKET_VNET_HDR, 1)
    end.bind((interface, ALL_PROTOCOLS))
    return end


def main():
    seconds, (one, other), frames = float(sys.argv[1]), map(tap, sys.argv[2:]), collections.deque()
    while True:
        pause = max(0, frames[0][0] - time.monotonic()) if frames else None
        for end in select.select([sys.stdin, one, other], [], [], pause)[0]:
            if end is sys.stdin:
                return
            frames.append((time.monotonic() + seconds, other if end is one else one, end.recv(1 << 17)))
        while frames and frames[0][0] <= time.monotonic():
            _, end, frame = frames.popleft()
            end.send(frame)


if __name__ == "__main__":
    main()

"""Detects active network links and RDMA ports."""

import re

from ..access.findings import Findings
from ..access.machine import Facades, is_linux
from ..access.reader import NOT_FOR_THIS_DEVICE, ProbeFiles, Reader

NET = "/sys/class/net"
RDMA = "/sys/class/infiniband"

# The values for an unknown speed (-1 as an unsigned number), and the limit of plausible ones in Mbit/s.
UNKNOWN_SPEEDS = frozenset({65535, 4294967295})
FASTEST_MBPS = 10_000_000

# Port states have the form `number: NAME`.
ACTIVE = "4:"

_RATE = re.compile(r"([0-9]{1,6})(?:\.[0-9]+)?\s*Gb/sec")


def probe(reader: Reader, facades: Facades) -> Findings:
    """Sets `net_max_mbps`, `rdma_*` and `infiniband`."""
    findings = Findings("network")
    if not is_linux(facades):
        return findings
    files = ProbeFiles(reader, findings)
    fastest: tuple[int, str] | None = None
    for name in files.listing(NET) or ():
        speed = _speed(files, f"{NET}/{name}")
        if speed is not None and (fastest is None or speed > fastest[0]):
            fastest = speed, f"{NET}/{name}/speed"
    if fastest is not None:
        findings.label("net_max_mbps", *fastest)
    _rdma(files)
    return findings


def _speed(files: ProbeFiles, base: str) -> int | None:
    """Returns the speed of an active hardware link in Mbit/s; None for virtual interfaces and unknown speeds.

    Virtual interfaces (veth, tap, bond, loopback) report meaningless speeds.
    """
    if not files.exists(f"{base}/device") and files.link(f"{base}/device") is None:
        return None
    state = files.line(f"{base}/operstate", quiet=NOT_FOR_THIS_DEVICE)
    carrier = files.line(f"{base}/carrier", quiet=NOT_FOR_THIS_DEVICE)
    if state not in ("up", "unknown", None) or (state != "up" and carrier == "0"):
        return None
    speed = files.integer(f"{base}/speed", quiet=NOT_FOR_THIS_DEVICE)
    if speed is None or speed in UNKNOWN_SPEEDS or not 0 < speed <= FASTEST_MBPS:
        return None
    return speed


def _rdma(files: ProbeFiles) -> None:
    """Sets the RDMA labels. The kernel lists all RDMA devices as infiniband; the link layer shows if it is Ethernet."""
    listed = files.listing(RDMA)
    if listed is None:
        return
    # Skip an SR-IOV virtual function if its physical card (`physfn`) is listed too. Guests see only the function.
    cards = {files.link_name(f"{RDMA}/{device}/device") for device in listed} - {None}
    devices = [device for device in listed if files.link_name(f"{RDMA}/{device}/device/physfn") not in cards]
    active = 0
    layers: set[str | None] = set()
    rates: list[int] = []
    for device in devices:
        for port in files.listing(f"{RDMA}/{device}/ports") or ():
            base = f"{RDMA}/{device}/ports/{port}"
            # An inactive port reports a default rate.
            if not (files.line(f"{base}/state", quiet=NOT_FOR_THIS_DEVICE) or "").startswith(ACTIVE):
                continue
            active += 1
            layers.add(files.line(f"{base}/link_layer", quiet=NOT_FOR_THIS_DEVICE))
            rate = _RATE.match(files.line(f"{base}/rate", quiet=NOT_FOR_THIS_DEVICE) or "")
            if rate is not None:
                rates.append(int(rate[1]))
    files.findings.label("rdma_devices", len(devices), RDMA)
    files.findings.label("rdma_active_ports", active, RDMA)
    # An active port without a link layer may be InfiniBand or Ethernet.
    infiniband = "InfiniBand" in layers
    files.findings.label("infiniband", None if None in layers and not infiniband else infiniband, RDMA)
    files.findings.label("rdma_max_gbps", max(rates, default=None), RDMA)

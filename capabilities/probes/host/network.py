"""Detects the speed of the active network links, and the RDMA ports, such as InfiniBand."""

import re
from collections.abc import Sequence

from ..access.probe import ProbeRun

NET = "/sys/class/net"
RDMA = "/sys/class/infiniband"

# The values that mean an unknown link speed: -1, printed as an unsigned number of 16 or 32 bits.
UNKNOWN_SPEEDS = frozenset({65535, 4294967295})
# Highest plausible speed in Mbit/s. A higher one is treated as unknown.
FASTEST_MBPS = 10_000_000

# The prefix of an active RDMA port's `state` file, which reads `4: ACTIVE`.
ACTIVE_STATE_PREFIX = "4:"

_RATE = re.compile(r"([0-9]{1,6})(?:\.[0-9]+)?\s*Gb/sec")


def detect_network_hardware(probe: ProbeRun) -> None:
    """Detects the fastest network link and the RDMA ports.

    Sets the labels `net_max_mbps`, `rdma_*` and `infiniband`.
    """
    if not probe.on_linux:
        return
    speeds = {name: speed for name in probe.list_dir(NET) or () if (speed := _link_speed_mbps(probe, f"{NET}/{name}"))}
    if speeds:
        fastest = max(speeds, key=lambda name: speeds[name])
        probe.set_label("net_max_mbps", speeds[fastest], f"{NET}/{fastest}/speed")
    _set_rdma_labels(probe)


def _link_speed_mbps(probe: ProbeRun, base: str) -> int | None:
    """Returns the speed in Mbit/s of the network interface whose sysfs directory is `base`.

    Returns None if the link is down, its speed is unknown, or the interface is virtual. Virtual interfaces (veth, tap,
    bond, loopback) report meaningless speeds.
    """
    if not probe.exists(f"{base}/device") and probe.read_link(f"{base}/device") is None:
        return None
    state = probe.read_sysfs(f"{base}/operstate")
    carrier = probe.read_sysfs(f"{base}/carrier")
    if state not in ("up", "unknown", None) or (state != "up" and carrier == "0"):
        return None
    speed = probe.read_sysfs_int(f"{base}/speed")
    if speed is None or speed in UNKNOWN_SPEEDS or not 0 < speed <= FASTEST_MBPS:
        return None
    return speed


def _set_rdma_labels(probe: ProbeRun) -> None:
    """Sets the labels for RDMA devices, their active ports, their highest rate, and whether any port is InfiniBand.

    The kernel lists all RDMA devices under `infiniband`, even Ethernet ones, so each port's link layer is checked.
    """
    listed = probe.list_dir(RDMA)
    if listed is None:
        return
    devices = _without_virtual_functions(probe, listed)
    ports = [f"{RDMA}/{name}/ports/{port}" for name in devices for port in probe.list_dir(f"{RDMA}/{name}/ports") or ()]
    # Use only the active ports, because an inactive port reports a default rate.
    active = [port for port in ports if (probe.read_sysfs(f"{port}/state") or "").startswith(ACTIVE_STATE_PREFIX)]
    layers = {probe.read_sysfs(f"{port}/link_layer") for port in active}
    rates = [int(rate[1]) for port in active if (rate := _RATE.match(probe.read_sysfs(f"{port}/rate") or ""))]
    probe.set_label("rdma_devices", len(devices), RDMA)
    probe.set_label("rdma_active_ports", len(active), RDMA)
    # If no port reports InfiniBand but some port's type is unknown, the answer is unknown, so leave the label unset.
    infiniband = "InfiniBand" in layers
    probe.set_label("infiniband", None if None in layers and not infiniband else infiniband, RDMA)
    probe.set_label("rdma_max_gbps", max(rates, default=None), RDMA)


def _without_virtual_functions(probe: ProbeRun, devices: Sequence[str]) -> list[str]:
    """Returns the RDMA devices without duplicates that are SR-IOV virtual functions of another listed device.

    A virtual function is kept if its physical device is not listed, as in a virtual machine.
    """
    cards = {probe.link_basename(f"{RDMA}/{device}/device") for device in devices} - {None}
    return [device for device in devices if probe.link_basename(f"{RDMA}/{device}/device/physfn") not in cards]

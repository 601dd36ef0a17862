"""Connectivity tests for `shoal doctor`: which peers answer small UDP pings, full-size UDP pings, and TCP connects.

`daemon/doctor_collector` runs these tests.
"""

import random
from collections.abc import Collection, Iterable, Mapping

import attrs
import trio

from ...gossip.values.address import address_text
from ...gossip.values.member import Address, Member
from .driver import GossipDriver
from .tcp import can_open_tcp_connection

# In a larger cluster, `shoal doctor` probes a random sample of this many peers, so that it does not flood the network.
MAX_PEERS_PROBED = 64
# Maximum number of pings of each size to one peer. At 20 % packet loss, about one peer in twenty misses all three.
PING_ATTEMPTS = 3
_POLL_SECONDS = 0.05
# Timeout for a TCP connect. It allows for the retransmissions of a lost SYN after 1 s and after 3 s.
_CONNECT_TIMEOUT_SECONDS = 3.5
# Time to wait for a peer's latest data (such as its labels) to arrive, by gossip or by a direct fetch.
_MISSING_DATA_WAIT_SECONDS = 5.0


@attrs.define
class PeerProbeResult:
    """Records whether one peer answered a small UDP ping, a full-size UDP ping, and a TCP connect.

    `tcp` is None if no connection was attempted.
    """

    udp: bool = False
    udp_full: bool = False
    tcp: bool | None = None


@trio.lowlevel.enable_ki_protection
async def probe_peers(driver: GossipDriver, peers: Mapping[bytes, Member]) -> dict[bytes, PeerProbeResult]:
    """Tests up to `MAX_PEERS_PROBED` random peers with UDP pings and a TCP connect. Returns the results by node id."""
    sampled_ids = random.SystemRandom().sample(sorted(peers), min(MAX_PEERS_PROBED, len(peers)))
    results = {node_id: PeerProbeResult() for node_id in sampled_ids}
    ping_timeout_s = 2 * driver.node.settings.probe_timeout

    @trio.lowlevel.enable_ki_protection
    async def probe_tcp_port(node_id: bytes) -> None:
        if (address := peers[node_id].address) is not None:
            results[node_id].tcp = await _can_connect_by_tcp(driver, address)

    async with trio.open_nursery() as nursery:
        for node_id in sampled_ids:
            nursery.start_soon(probe_tcp_port, node_id)
        for _ in range(PING_ATTEMPTS):
            await _ping_unanswered_peers(driver, results, ping_timeout_s)
    return results


async def _ping_unanswered_peers(
    driver: GossipDriver, results: Mapping[bytes, PeerProbeResult], timeout_s: float
) -> None:
    """Sends each peer a small and a full-size ping, and records the replies in `results`.

    Skips a size of ping that the peer has already answered.
    """
    # Send the pings. Map each ping's sequence number to the peer's result, and to whether the ping is full-size.
    pending_pings: dict[int, tuple[PeerProbeResult, bool]] = {}
    for node_id, result in results.items():
        for is_full_size, has_answered in ((False, result.udp), (True, result.udp_full)):
            if has_answered:
                continue
            ping_number = driver.send_test_ping(node_id, full_size=is_full_size)
            if ping_number is not None:
                pending_pings[ping_number] = (result, is_full_size)

    # Poll for the replies until the timeout.
    deadline = trio.current_time() + timeout_s
    while pending_pings and trio.current_time() < deadline:
        await trio.sleep(_POLL_SECONDS)
        answered_pings = [number for number in pending_pings if driver.node.echoed(number)]
        for ping_number in answered_pings:
            result, is_full_size = pending_pings.pop(ping_number)
            # A reply to a ping of either size shows that UDP works.
            result.udp = True
            if is_full_size:
                result.udp_full = True


async def addresses_accepting_tcp(driver: GossipDriver, addresses: Iterable[Address]) -> list[str]:
    """Returns those `addresses` that accept a TCP connection. Skips this node, and tries at most `MAX_PEERS_PROBED`."""
    others = [address for address in dict.fromkeys(addresses) if address != driver.node.address][:MAX_PEERS_PROBED]
    accepting: set[Address] = set()

    @trio.lowlevel.enable_ki_protection
    async def connect(address: Address) -> None:
        if await _can_connect_by_tcp(driver, address):
            accepting.add(address)

    async with trio.open_nursery() as nursery:
        for address in others:
            nursery.start_soon(connect, address)
    return [address_text(address) for address in others if address in accepting]


async def _can_connect_by_tcp(driver: GossipDriver, address: Address) -> bool:
    return await can_open_tcp_connection(
        address, _CONNECT_TIMEOUT_SECONDS, driver.ipv6_scope_id, driver.bound_address[0]
    )


async def wait_for_missing_peer_data(driver: GossipDriver, peers: Collection[bytes]) -> set[tuple[bytes, int]]:
    """Waits a few seconds for data, such as labels, that `peers` have announced but that has not arrived yet.

    Returns what is still missing after the wait, as pairs of node id and kind of data (a `SectionKind` number).
    """
    missing = driver.node.awaited(peers)
    with trio.move_on_after(_MISSING_DATA_WAIT_SECONDS):
        while missing:
            await trio.sleep(_POLL_SECONDS)
            missing &= driver.node.awaited({node_id for node_id, _ in missing})
    return missing

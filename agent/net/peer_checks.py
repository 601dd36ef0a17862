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
from .tcp import accepts_connection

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
    """Pings up to `MAX_PEERS_PROBED` peers by UDP, and connects to them by TCP. Returns the answers by node id."""
    chosen = random.SystemRandom().sample(sorted(peers), min(MAX_PEERS_PROBED, len(peers)))
    answers = {node_id: PeerProbeResult() for node_id in chosen}
    wait = 2 * driver.node.settings.probe_timeout

    @trio.lowlevel.enable_ki_protection
    async def connect(node_id: bytes) -> None:
        if (address := peers[node_id].address) is not None:
            answers[node_id].tcp = await _can_connect_by_tcp(driver, address)

    async with trio.open_nursery() as nursery:
        for node_id in chosen:
            nursery.start_soon(connect, node_id)
        for _ in range(PING_ATTEMPTS):
            await _ping_unanswered_peers(driver, answers, wait)
    return answers


async def _ping_unanswered_peers(
    driver: GossipDriver, results: Mapping[bytes, PeerProbeResult], timeout_s: float
) -> None:
    """Pings the peers that have not answered, and waits for the answers."""
    waiting: dict[int, tuple[PeerProbeResult, bool]] = {}
    for node_id, answer in results.items():
        for full, has_answered in ((False, answer.udp), (True, answer.udp_full)):
            if not has_answered and (number := driver.send_test_ping(node_id, full_size=full)) is not None:
                waiting[number] = (answer, full)
    until = trio.current_time() + timeout_s
    while waiting and trio.current_time() < until:
        await trio.sleep(_POLL_SECONDS)
        for number in [number for number in waiting if driver.node.echoed(number)]:
            answer, full = waiting.pop(number)
            answer.udp_full, answer.udp = answer.udp_full or full, True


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
    return await accepts_connection(address, _CONNECT_TIMEOUT_SECONDS, driver.ipv6_scope_id, driver.bound_address[0])


async def wait_for_missing_sections(driver: GossipDriver, peers: Collection[bytes]) -> set[tuple[bytes, int]]:
    """Waits a few seconds for gossiped data of `peers` that this node knows to exist but has not received.

    Returns what is still missing after the wait, as pairs of node id and kind of data (a `SectionKind` number).
    """
    missing = driver.node.awaited(peers)
    with trio.move_on_after(_MISSING_DATA_WAIT_SECONDS):
        while missing:
            await trio.sleep(_POLL_SECONDS)
            missing &= driver.node.awaited({node_id for node_id, _ in missing})
    return missing

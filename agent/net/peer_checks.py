"""Tests for `shoal doctor` which peers answer now: to small and full-size pings by UDP, and by TCP.

`daemon/doctor_collector` calls it.
"""

import random
from collections.abc import Collection, Iterable, Mapping

import attrs
import trio

from ...gossip.values.address import address_text
from ...gossip.values.member import Address, Member
from .driver import GossipDriver
from .tcp import accepts_connection

# Limit of peers to ask, so that the doctor does not flood a large cluster. Above it, a random sample is asked.
MAX_PEERS_PROBED = 64
# Pings to each peer. At 20 % packet loss, about one peer in twenty fails all three.
TRIES = 3
_POLL_SECONDS = 0.05
# Limit in seconds for a connection. TCP repeats a lost handshake after 1 s and after 3 s.
_TCP_SECONDS = 3.5
# Seconds in which a section that is on its way arrives, by gossip or by a pull.
_SECTION_SECONDS = 5.0


@attrs.define
class PeerProbeResult:
    """The checks that one peer passed: a small ping, a full-size ping, a TCP connect (None: not tried)."""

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
            answers[node_id].tcp = await _accepts_tcp(driver, address)

    async with trio.open_nursery() as nursery:
        for node_id in chosen:
            nursery.start_soon(connect, node_id)
        for _ in range(TRIES):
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
    """Returns the addresses that accept a connection, except this node's. Tries at most `MAX_PEERS_PROBED`."""
    others = [address for address in dict.fromkeys(addresses) if address != driver.node.address][:MAX_PEERS_PROBED]
    accepting: set[Address] = set()

    @trio.lowlevel.enable_ki_protection
    async def connect(address: Address) -> None:
        if await _accepts_tcp(driver, address):
            accepting.add(address)

    async with trio.open_nursery() as nursery:
        for address in others:
            nursery.start_soon(connect, address)
    return [address_text(address) for address in others if address in accepting]


async def _accepts_tcp(driver: GossipDriver, address: Address) -> bool:
    return await accepts_connection(address, _TCP_SECONDS, driver.ipv6_scope_id, driver.bound_address[0])


async def wait_for_missing_sections(driver: GossipDriver, peers: Collection[bytes]) -> set[tuple[bytes, int]]:
    """Returns node id and kind of the sections that this node lacks now, and still after `_SECTION_SECONDS`."""
    missing = driver.node.awaited(peers)
    with trio.move_on_after(_SECTION_SECONDS):
        while missing:
            await trio.sleep(_POLL_SECONDS)
            missing &= driver.node.awaited({node_id for node_id, _ in missing})
    return missing

"""Tests for `shoal doctor` which peers answer now: to small and full-size pings by UDP, or else by TCP."""

import random
from collections.abc import Iterable, Mapping

import attrs
import trio

from ...gossip.values.address import address_text
from ...gossip.values.member import Address, Member
from .driver import Driver

# Limit of peers to ask: all of a small cluster, a sample of a large one.
PEERS_ASKED = 64
# Pings to each peer. At 20 % packet loss, about one peer in twenty fails all three.
TRIES = 3
_LOOK_SECONDS = 0.05
_TCP_SECONDS = 2.0


@attrs.define
class PeerAnswers:
    """The answers of one peer."""

    udp: bool = False
    udp_full: bool = False
    tcp: bool | None = None


@trio.lowlevel.enable_ki_protection
async def ask_peers(driver: Driver, peers: Mapping[bytes, Member]) -> dict[bytes, PeerAnswers]:
    """Pings up to `PEERS_ASKED` peers by UDP, and tries the silent ones by TCP. Returns the answers by node id."""
    chosen = random.sample(sorted(peers), min(PEERS_ASKED, len(peers)))
    answers = {node_id: PeerAnswers() for node_id in chosen}
    wait = 2 * driver.node.settings.probe_timeout
    for _ in range(TRIES):
        await _echo_round(driver, answers, wait)
    async with trio.open_nursery() as nursery:
        for node_id, answer in answers.items():
            address = peers[node_id].address
            if not answer.udp and address is not None:
                nursery.start_soon(_try_tcp, address, answer)
    return answers


async def _echo_round(driver: Driver, answers: Mapping[bytes, PeerAnswers], wait: float) -> None:
    """Pings the peers that have not answered, and waits for the answers."""
    waiting: dict[int, tuple[PeerAnswers, bool]] = {}
    for node_id, answer in answers.items():
        for full in (False, True):
            if not (answer.udp_full if full else answer.udp):
                number = driver.echo(node_id, full=full)
                if number is not None:
                    waiting[number] = (answer, full)
    until = trio.current_time() + wait
    while waiting and trio.current_time() < until:
        await trio.sleep(_LOOK_SECONDS)
        for number in [number for number in waiting if driver.node.echoed(number)]:
            answer, full = waiting.pop(number)
            answer.udp_full, answer.udp = answer.udp_full or full, True


@trio.lowlevel.enable_ki_protection
async def _try_tcp(address: Address, answer: PeerAnswers) -> None:
    answer.tcp = False
    with trio.move_on_after(_TCP_SECONDS):
        try:
            stream = await trio.open_tcp_stream(*address)
        except OSError:
            return
        await trio.aclose_forcefully(stream)
        answer.tcp = True


async def listening_at(addresses: Iterable[Address], here: Address) -> list[str]:
    """Returns the addresses that accept a connection, except our own."""
    answers = {address: PeerAnswers() for address in dict.fromkeys(addresses) if address != here}
    async with trio.open_nursery() as nursery:
        for address, answer in [*answers.items()][:PEERS_ASKED]:
            nursery.start_soon(_try_tcp, address, answer)
    return [address_text(address) for address, answer in answers.items() if answer.tcp]

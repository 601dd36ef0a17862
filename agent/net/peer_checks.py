"""Tests for `shoal doctor` which peers answer now: to small and full-size pings by UDP, or else by TCP.

`daemon/examine` calls it.
"""

import contextlib
import random
from collections.abc import Iterable, Mapping

import attrs
import trio

from ...gossip.values.address import address_text
from ...gossip.values.member import Address, Member
from .driver import Driver

# Limit of peers to ask, so that the doctor does not flood a large cluster. Above it, a random sample is asked.
PEERS_ASKED = 64
# Pings to each peer. At 20 % packet loss, about one peer in twenty fails all three.
TRIES = 3
_POLL_SECONDS = 0.05
_TCP_SECONDS = 2.0


@attrs.define
class PeerAnswers:
    """The checks that one peer passed: a small ping, a full-size ping, a TCP connect (None: not tried)."""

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
    silent = {
        node_id: address for node_id in chosen if not answers[node_id].udp and (address := peers[node_id].address)
    }
    accepting = await _accepting(silent.values())
    for node_id, address in silent.items():
        answers[node_id].tcp = address in accepting
    return answers


async def _echo_round(driver: Driver, answers: Mapping[bytes, PeerAnswers], wait: float) -> None:
    """Pings the peers that have not answered, and waits for the answers."""
    waiting: dict[int, tuple[PeerAnswers, bool]] = {}
    for node_id, answer in answers.items():
        for full, has_answered in ((False, answer.udp), (True, answer.udp_full)):
            if not has_answered and (number := driver.echo(node_id, full=full)) is not None:
                waiting[number] = (answer, full)
    until = trio.current_time() + wait
    while waiting and trio.current_time() < until:
        await trio.sleep(_POLL_SECONDS)
        for number in [number for number in waiting if driver.node.echoed(number)]:
            answer, full = waiting.pop(number)
            answer.udp_full, answer.udp = answer.udp_full or full, True


async def listening_at(addresses: Iterable[Address], here: Address) -> list[str]:
    """Returns the addresses that accept a connection, except `here`. Tries at most `PEERS_ASKED`."""
    others = [address for address in dict.fromkeys(addresses) if address != here][:PEERS_ASKED]
    accepting = await _accepting(others)
    return [address_text(address) for address in others if address in accepting]


async def _accepting(addresses: Iterable[Address]) -> set[Address]:
    """Connects to all addresses at once, and returns those that accept within `_TCP_SECONDS`."""
    accepting: set[Address] = set()

    @trio.lowlevel.enable_ki_protection
    async def connect(address: Address) -> None:
        with trio.move_on_after(_TCP_SECONDS), contextlib.suppress(OSError):
            await trio.aclose_forcefully(await trio.open_tcp_stream(*address))
            accepting.add(address)

    async with trio.open_nursery() as nursery:
        for address in addresses:
            nursery.start_soon(connect, address)
    return accepting

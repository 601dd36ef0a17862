"""Keeps the clone of a machine from taking the original's place, which would end the original's jobs.

`daemon/agent` calls it before gossip starts. `gossip/membership/clone_check` has the messages.
"""

import random
from collections.abc import Iterable, Sequence

import trio

from ...gossip.values.effects import Outcome
from ...gossip.values.member import Address
from ..config.seed_sources import Seed
from .driver import Driver
from .seeds import resolve_seeds
from .tcp import ask

# Limit in seconds of the check, by which a start is delayed if nobody answers. TCP repeats a lost handshake after 1 s.
_CHECK_SECONDS = 2.0
# Limit of the earlier peers to ask, and of the seeds. One answer is enough, and each can have a whole member table.
_ASKED = 3


@trio.lowlevel.enable_ki_protection
async def yield_to_original(driver: Driver, peers: Sequence[Address], seeds: Iterable[Seed]) -> None:
    """Takes a new node id if the cluster knows this one at another address, and an agent with it answers there."""
    check, here = driver.node.clone_check(), driver.node.address

    async def send(to: Address, request: bytes) -> Outcome:
        return await ask(to, request, _CHECK_SECONDS, driver.zone, source=driver.bound[0])

    @trio.lowlevel.enable_ki_protection
    async def ask_member(member: Address) -> None:
        address = check.address_in(await send(member, check.lookup(member)))
        if address == here:
            nursery.cancel_scope.cancel()
        elif address is not None and check.is_original(await send(address, check.ping(address, trio.current_time()))):
            driver.execute(driver.node.take_new_id(trio.current_time()))
            nursery.cancel_scope.cancel()

    def ask_some(addresses: Iterable[Address]) -> None:
        others = [address for address in addresses if address != here]
        for member in random.SystemRandom().sample(others, min(_ASKED, len(others))):
            nursery.start_soon(ask_member, member)

    with trio.move_on_after(_CHECK_SECONDS):
        async with trio.open_nursery() as nursery:
            ask_some(peers)
            ask_some((await resolve_seeds(seeds))[0])

"""Collects facts for `shoal doctor`: what this agent knows, and what its peers answer now."""

from __future__ import annotations

import random
import time
from collections.abc import Iterable, Mapping, Sequence

import attrs
import trio

from ...gossip.values.address import address_text
from ...gossip.values.effects import Note
from ...gossip.values.member import Address, Member, SectionKind, State
from ...placement.index.view import View
from .. import __version__
from ..cluster.doctor import REFUSED_SECONDS
from ..cluster.doctor_facts import DoctorFacts, PeerFacts, Refusal
from ..cluster.known_peers import MISSED_SECONDS
from ..cluster.roster import Roster
from ..cluster.unreachable import unreachable_text
from ..config.config import Config
from ..config.own_address import is_outward
from ..config.seed_sources import seed_text
from ..net.driver import Driver
from ..net.seeds import resolve_seeds
from ..node.sections import agent_version
from .parts import AgentParts

# Limit of peers to ask: all of a small cluster, a sample of a large one.
PEERS_ASKED = 64
# Pings to each peer. At 20 % packet loss, about one peer in twenty fails all three.
TRIES = 3
_LOOK_SECONDS = 0.05
_TCP_SECONDS = 2.0
_LIVE = (State.ALIVE, State.SUSPECT)


async def examine(agent: AgentParts, config: Config) -> DoctorFacts:
    """Pings up to `PEERS_ASKED` peers by UDP, silent ones by TCP, and resolves the seeds."""
    gossip, node, state, keys = config.gossip, agent.node, agent.state, agent.keys
    peers = {m.node_id: m for m in node.members() if m.state in _LIVE and m.node_id != node.identity.node_id}
    unresolved: Mapping[str, str] = {}
    answers: dict[bytes, _Answers] = {}
    listening: list[str] = []

    @trio.lowlevel.enable_ki_protection
    async def look_up() -> None:
        nonlocal unresolved
        found, unresolved = await resolve_seeds(gossip.seeds)
        # Nodes that missed a rotation together have each other as peers, and miss the rest of the cluster.
        absent = _missed_addresses(agent) if peers else (*found, *node.snapshot())
        listening.extend(await _listening(absent, agent.address))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(look_up)
        nursery.start_soon(_ask, agent.driver, peers, answers)
    bound = gossip.bind if agent.addresses.missing else agent.driver.bound
    return DoctorFacts(
        clocks_ahead=_clocks_ahead(agent),
        name=agent.name,
        version=__version__,
        bound=address_text(bound) if isinstance(bound, tuple) else str(bound),
        loopback=not is_outward(bound),
        no_address=agent.addresses.missing,
        health=node.health,
        isolated=node.isolated,
        unreachable=unreachable_text(node),
        joined=node.joined,
        state_dir=config.node.state_dir,
        state_warnings=tuple(state.warnings) if state is not None else (),
        state_trouble=state.trouble if state is not None else "",
        conflicts=agent.observer.conflicts,
        seeds=tuple(map(seed_text, gossip.seeds)),
        unresolved=unresolved,
        peers=tuple(_peer(member, agent.roster.view, answers.get(node_id)) for node_id, member in peers.items()),
        listening=tuple(listening),
        missed=_missed(agent),
        is_starting=time.monotonic() - agent.started_at < MISSED_SECONDS,
        refusals=tuple(refusals(agent.driver.notes)),
        refused=node.refused + noted_packets(agent.driver.notes),
        refused_seconds=node.refused_seconds(trio.current_time() - REFUSED_SECONDS),
        dead=tuple(_dead(node.members(), agent.roster)),
        is_full=node.is_full,
        refused_keys=_refused_keys(agent),
        ring=None if keys is None else keys.facts(),
        file_keys=() if keys is None else keys.file_ids,
        exposed_keys=() if keys is None else keys.exposed,
    )


def _refused_keys(agent: AgentParts) -> tuple[str, ...]:
    """Returns why key documents were refused, each reason with its latest sender. Forgotten senders do not count."""
    if agent.keys is None:
        return ()
    listed = {member.node_id for member in agent.node.members()}
    senders = {reason: sender for (sender, _), reason in agent.keys.refused.items() if sender in listed}
    return tuple(f"{reason} (from {agent.roster.name_of(sender.hex())})" for reason, sender in senders.items())


def _missed(agent: AgentParts) -> tuple[str, ...]:
    """Returns "NAME at ADDRESS" for each node that answered in the agent's previous run and has not been seen since."""
    if agent.peers is None:
        return ()
    return tuple(f"{peer.name} at {peer.address}" if peer.name else peer.address for peer in agent.peers.missed())


def _missed_addresses(agent: AgentParts) -> list[Address]:
    missed = () if agent.peers is None else {peer.address for peer in agent.peers.missed()}
    return [address for address in agent.node.missing_addresses() if address_text(address) in missed]


def _clocks_ahead(agent: AgentParts) -> Mapping[str, float]:
    """Returns for each peer by how many seconds its wall clock is ahead of ours."""
    here = agent.node.identity.node_id.hex()
    ahead = agent.roster.clocks_ahead(agent.clock.step)
    return {agent.roster.name_of(node_id): seconds for node_id, seconds in ahead.items() if node_id != here}


@attrs.define
class _Answers:
    """The answers of one peer."""

    udp: bool = False
    udp_full: bool = False
    tcp: bool | None = None


@trio.lowlevel.enable_ki_protection
async def _ask(driver: Driver, peers: Mapping[bytes, Member], answers: dict[bytes, _Answers]) -> None:
    chosen = random.sample(sorted(peers), min(PEERS_ASKED, len(peers)))
    answers |= {node_id: _Answers() for node_id in chosen}
    wait = 2 * driver.node.settings.probe_timeout
    for _ in range(TRIES):
        await _echo_round(driver, answers, wait)
    async with trio.open_nursery() as nursery:
        for node_id, answer in answers.items():
            address = peers[node_id].address
            if not answer.udp and address is not None:
                nursery.start_soon(_try_tcp, address, answer)


async def _echo_round(driver: Driver, answers: Mapping[bytes, _Answers], wait: float) -> None:
    """Pings the peers that have not answered, and waits for the answers."""
    waiting: dict[int, tuple[_Answers, bool]] = {}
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
async def _try_tcp(address: Address, answer: _Answers) -> None:
    answer.tcp = False
    with trio.move_on_after(_TCP_SECONDS):
        try:
            stream = await trio.open_tcp_stream(*address)
        except OSError:
            return
        await trio.aclose_forcefully(stream)
        answer.tcp = True


async def _listening(addresses: Iterable[Address], here: Address) -> list[str]:
    """Returns the addresses that accept a connection, except our own."""
    answers = {address: _Answers() for address in dict.fromkeys(addresses) if address != here}
    async with trio.open_nursery() as nursery:
        for address, answer in [*answers.items()][:PEERS_ASKED]:
            nursery.start_soon(_try_tcp, address, answer)
    return [address_text(address) for address, answer in answers.items() if answer.tcp]


def _peer(member: Member, view: View, answers: _Answers | None) -> PeerFacts:
    record = view.get(member.node_id.hex())
    section = member.sections.get(SectionKind.RECORD)
    return PeerFacts(
        name="" if record is None else record.name,
        addr="" if member.address is None else address_text(member.address),
        version=None if section is None else agent_version(section.payload),
        udp_broken=member.udp_broken,
        udp=None if answers is None else answers.udp,
        udp_full=None if answers is None else answers.udp_full,
        tcp=None if answers is None else answers.tcp,
    )


def _dead(members: Iterable[Member], roster: Roster) -> Iterable[tuple[str, float]]:
    """Yields name and seconds since death of each dead member, the latest first."""
    now = trio.current_time()
    dead = sorted((m for m in members if m.state is State.DEAD), key=lambda member: -member.since)
    for member in dead:
        yield roster.name_of(member.node_id.hex()), now - member.since


def noted_packets(notes: Sequence[tuple[float, Note]]) -> int:
    """Returns the number of refused packets within `REFUSED_SECONDS`."""
    since = time.time() - REFUSED_SECONDS
    told = (note.fields.get("packets", 1) for at, note in notes if note.event == "packet.refused" and at >= since)
    return sum(count for count in told if isinstance(count, int))


def refusals(notes: Sequence[tuple[float, Note]]) -> Iterable[Refusal]:
    """Yields the latest refusal of each source host, newest first. `notes`: from the driver, with Unix times."""
    now, found = time.time(), dict[str, Refusal]()
    for at, note in reversed(notes):
        if note.event == "packet.refused":
            for source in (str(note.fields["source"]), *filter(None, str(note.fields.get("others", "")).split(", "))):
                refusal = Refusal(reason=str(note.fields["reason"]), source=source, age_s=round(now - at, 1))
                found.setdefault(source.rpartition(":")[0], refusal)
    return found.values()

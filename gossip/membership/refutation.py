"""Refutes what other nodes wrongly say about this node.

suspect or dead, of the current or a newer incarnation     refute: incarnation = received + 1, sent at once
a greater generation; left while not leaving;              another process may use this node's id: suspend gossip and
alive with a greater incarnation or another address        ping the status's address (*identity check*):
    another process answers                                the lower (generation, boot id) takes a new node id
    nobody, or this process                                an old status of this node: publish a greater one
a section version or vitals counter above the real one     publish above it; from the middle of the field's range on,
                                                           begin at 1 in a new generation

Only the owner raises its versions, so a version that it did not make is forged. The greatest version wins, so without
an answer the forged value would stay in all views until the owner restarts. Signatures would prevent the forgery, but
they need a key for each node and 64 bytes in each status. An attacker with the cluster key could still forge the
first status of a new node.

`message_merger`, `engine/ping_handler` and `engine/dispatch` pass in the statuses that they receive.
"""

from __future__ import annotations

from collections.abc import Iterable

import attrs

from ..dissemination.broadcast import Broadcaster
from ..dissemination.sections import PublishedDataExchange
from ..state.core import NodeCore
from ..state.member_entry import NEVER
from ..state.rate_limits import LOG_INTERVAL_SECONDS, RateLimit
from ..values.effects import ChangeKind, Conflict, Persist, Purpose
from ..values.member import (
    ACCUSER_BYTES,
    BOOT_ID_BYTES,
    GENERATION_LIMIT,
    INCARNATION_ROLLOVER,
    NO_SECTIONS,
    NODE_ID_BYTES,
    SECTION_VERSION_ROLLOVER,
    Address,
    Identity,
    MemberStatus,
    Rank,
)
from ..values.precedence import precedence_key
from ..values.vitals import COUNTER_BYTES, COUNTER_ROLLOVER, COUNTER_TICK_SECONDS
from ..wire.messages import Ack, MemberRow, Ping, SectionVersion
from .reachability import ReachabilityMonitor

# Rate limit for republishing this node's data to override a forged version of it. A forgery that is skipped turns up
# again when nodes next compare their member tables.
_OVERRIDES_A_SECOND = 4
# Rate limit for acting on false statuses that can only be overridden by raising this node's generation (run number).
# Each raise is a disk write, and one message can hold thousands of statuses. A skipped status is not lost: peers repeat
# it in their acks.
_ROLLOVERS_A_SECOND = 4
# Rate limit for gossiping refutations at once; further ones wait for the gossip timer. Without it, forged suspicions
# would make this node flood others (amplification).
_IMMEDIATE_GOSSIPS_PER_SECOND = 4
# Delays, in probe timeouts, after which the ping to a possible clone of this node is repeated. Without repeats, one
# lost packet would hide the clone.
_IDENTITY_PING_DELAYS = (0.5, 1.0)


class Refuter:
    """Corrects false statements about this node: suspicions, forged versions, and another process using its id."""

    def __init__(
        self,
        core: NodeCore,
        broadcaster: Broadcaster,
        sections: PublishedDataExchange,
        reachability: ReachabilityMonitor,
    ) -> None:
        self._core = core
        self._broadcaster = broadcaster
        self._sections = sections
        self._reachability = reachability
        self._override_limit = RateLimit(_OVERRIDES_A_SECOND)
        self._rollover_limit = RateLimit(_ROLLOVERS_A_SECOND)
        self._logged_at: dict[str, float] = {}
        self._immediate_gossip_limit = RateLimit(_IMMEDIATE_GOSSIPS_PER_SECOND)
        self._checked_status: MemberStatus | None = None
        """The status that started the running check for another process with this node's id; None if none runs."""
        self._check_request = 0

    def refute_status(self, status: MemberStatus, now: float) -> bool:
        """Corrects a wrong status that a peer reports for this node. Returns True if this node acted on it.

        A suspicion or death of the current process is refuted at once. Other wrong statuses may describe a clone with
        this node's id, so their address is pinged first.
        """
        core, mine = self._core, self._core.me.status
        # Ignore outdated statuses, and all statuses while this node is leaving.
        if core.is_leaving or status.generation < mine.generation:
            return False
        needs_new_generation = status.generation > mine.generation or status.rank is Rank.LEFT
        if status.incarnation < mine.incarnation and not needs_new_generation:
            return False
        # Rate-limit the statuses that can force a new generation (run number), because that is written to disk.
        is_last_incarnation = status.incarnation + 1 >= INCARNATION_ROLLOVER
        if (needs_new_generation or is_last_incarnation) and not self._rollover_limit.try_acquire(now):
            return False
        if needs_new_generation:
            return self._start_identity_check(status, now)
        if status.rank is not Rank.ALIVE:
            if not status.refused_accusers:
                # Unanswered probes suggest that this node is slow, so lengthen its timeouts. Refused connections
                # suggest a firewall instead. Behind one, this node learns of suspicions only by sending pings, so it
                # must not slow down.
                core.health.raise_score()
            core.count("refuted")
            if is_last_incarnation:
                core.log_warning("identity.challenged", generation=status.generation, incarnation=status.incarnation)
            self._supersede_status(status, now)
            self._reachability.on_refutation(now)
            return True
        # An alive status with a higher incarnation or another address may come from a clone of this node.
        if status.incarnation > mine.incarnation or status.address not in {mine.address, None}:
            return self._start_identity_check(status, now)
        return False

    def refute_status_in_ping(self, ping: Ping, now: float) -> None:
        """Refutes the status that a ping reports for this node, if needed.

        Call it before building the ack, so that the ack carries the refutation.
        """
        if ping.target == self._core.identity.node_id:
            self.refute_status(ping.target_status, now)

    def is_accused_by(self, ping: Ping) -> bool:
        """Returns True if a ping reports a status for this node that would override the real one.

        That is a suspicion, death or leave, or a generation or incarnation that this node has not reached.
        """
        mine = self._core.me.status
        return ping.target == mine.node_id and precedence_key(ping.target_status) > precedence_key(mine)

    def refute_status_in_ack(self, ack: Ack, now: float) -> None:
        """Announces that this node is alive, if the ack says that its sender regards this node as suspect or dead.

        A report about another run (generation) of this node is ignored. It might describe a clone, but an ack gives no
        address at which to check that.
        """
        me, seen = self._core.identity, ack.items.receiver_status
        if seen is not None and seen.generation == me.generation and seen.rank in {Rank.SUSPECT, Rank.DEAD}:
            refused = (ack.sender.node_id[:ACCUSER_BYTES],) if seen.refused else ()
            status = MemberStatus(me.node_id, seen.generation, seen.incarnation, seen.rank, None, refused, refused)
            self.refute_status(status, now)

    def refute_forged_sections(self, generation: int, section_versions: Iterable[SectionVersion], now: float) -> bool:
        """Overrides versions of this node's data that it never published. Returns True if any was forged.

        The highest version wins on every node, so the real data is published again with a version above the forged one.
        """
        core = self._core
        if core.is_leaving or generation != core.me.status.generation:
            return False
        sent = {**core.me.sections, **core.me.offered_sections}
        own_versions = {kind: SectionVersion(kind, section.version, section.digest) for kind, section in sent.items()}
        forged = [
            received
            for received in section_versions
            if received > own_versions.get(received.kind, SectionVersion(received.kind, 0, b""))
        ]
        if not forged or not self._override_limit.try_acquire(now):
            return bool(forged)
        self._log_forgery("section.forged", now, kind=forged[0].kind, version=forged[0].version)
        # A forged version can be so high that the version field would soon overflow. Start a new generation then, in
        # which versions begin at 1.
        if any(received.version >= SECTION_VERSION_ROLLOVER for received in forged):
            self.advance_generation(generation + 1, now)
        else:
            for received in forged:
                self._sections.supersede_forged_version(received.kind, received.version, now)
            self._broadcaster.gossip_now(now)
        return True

    def refute_forged_vitals(self, generation: int, packed: bytes, now: float) -> None:
        """Overrides forged load figures of this node, recognized by a version counter above the real one."""
        core, own_vitals = self._core, self._core.me.vitals
        if core.is_leaving or own_vitals is None or generation != core.me.status.generation:
            return
        if packed[:COUNTER_BYTES] <= own_vitals[:COUNTER_BYTES] or not self._override_limit.try_acquire(now):
            return
        counter = int.from_bytes(packed[:COUNTER_BYTES], "big")
        self._log_forgery("vitals.forged", now, counter=counter)
        if counter >= COUNTER_ROLLOVER:
            self.advance_generation(generation + 1, now)
        else:
            self._overwrite_vitals_version_counter(counter + 1, own_vitals, now)

    def _log_forgery(self, event: str, now: float, **fields: int) -> None:
        """Logs a forgery; each kind at most once in `LOG_INTERVAL_SECONDS`."""
        self._core.count(event)
        if now - self._logged_at.get(event, NEVER) >= LOG_INTERVAL_SECONDS:
            self._logged_at[event] = now
            hint = "a member, or someone with the cluster key, forges data about this node; set or change the key"
            self._core.log_warning(event, hint=hint, **fields)

    def _start_identity_check(self, status: MemberStatus, now: float) -> bool:
        """Pings the address in `status`, to find out whether another process there uses this node's id.

        Gossip is suspended until the check ends. A status without an address is overridden at once instead. Returns
        False if a check is running already.
        """
        core = self._core
        if self._checked_status is not None:
            return False
        core.log_warning("identity.challenged", generation=status.generation, incarnation=status.incarnation)
        if status.address is None:
            self._supersede_status(status, now)
            return True
        self._checked_status = status
        core.is_checking_identity = True
        self._check_request = core.new_request_id()
        self.send_identity_ping(self._check_request, now)
        for share in _IDENTITY_PING_DELAYS:
            core.set_timer(Purpose.IDENTITY_PING, share * core.settings.probe_timeout, number=self._check_request)
        core.set_timer(Purpose.IDENTITY_CHECK, 2 * core.settings.probe_timeout, number=self._check_request)
        return True

    def send_identity_ping(self, number: int, now: float) -> None:
        """Pings the suspected clone of this node, unless the check with request id `number` has ended."""
        core, status = self._core, self._checked_status
        if status is not None and status.address is not None and number == self._check_request:
            target = MemberStatus(core.identity.node_id, status.generation, status.incarnation, Rank.ALIVE)
            core.send_datagram(core.pack_ping(target, number, now), status.address)

    def on_identity_check_ack(self, ack: Ack, now: float) -> bool:
        """Ends the check for a clone of this node if `ack` answers it. Returns False for any other ack.

        If two processes share the node id, the one with the lower generation and boot id takes a new id.
        """
        status = self._checked_status
        if status is None or ack.request_id != self._check_request:
            return False
        mine, theirs = self._core.identity, ack.items.boot_id
        is_duplicate = ack.sender.node_id == mine.node_id and theirs not in {b"", mine.boot_id}
        if is_duplicate and (mine.generation, mine.boot_id) < (ack.sender.generation, theirs):
            self._checked_status, self._core.is_checking_identity = None, False
            self.take_new_id(now)
            return True
        if is_duplicate:
            self._core.emit(Conflict(mine.node_id, None, status.address))
        self._end_clone_check_keeping_id(status, now)
        return True

    def on_identity_check_unanswered(self, number: int, now: float) -> None:
        """Ends the check for a clone of this node, after no answer came in time or a different node answered."""
        if self._checked_status is not None and number == self._check_request:
            self._end_clone_check_keeping_id(self._checked_status, now)

    def _end_clone_check_keeping_id(self, status: MemberStatus, now: float) -> None:
        """Ends the check for a clone: this node keeps its id, and publishes a status that overrides `status`."""
        self._checked_status, self._core.is_checking_identity = None, False
        mine = self._core.me.status
        if status.rank is Rank.ALIVE and status.generation == mine.generation and status.address != mine.address:
            # A peer has stored the source address of this node's packets, which differs from the advertised one (NAT,
            # or the other IP family). Put the advertised address in every packet from now on, or the peer would repeat
            # the mistake.
            self._core.record_observed_address(status.address)
        self._supersede_status(status, now)

    def _supersede_status(self, status: MemberStatus, now: float) -> None:
        """Overrides a wrong `status` of this node by publishing a higher incarnation or generation."""
        mine = self._core.me.status
        if status.generation > mine.generation or status.rank is Rank.LEFT:
            self.advance_generation(status.generation + 1, now)
        elif status.generation == mine.generation and status.incarnation >= mine.incarnation:
            if status.incarnation + 1 >= INCARNATION_ROLLOVER:
                self.advance_generation(mine.generation + 1, now)
            else:
                self._publish_status(mine._replace(incarnation=status.incarnation + 1), now)

    def change_address(self, address: Address, now: float) -> None:
        """Publishes the new address of this node with a new incarnation."""
        mine = self._core.me.status
        if address != mine.address:
            self._core.sends_address, self._core.observed_address = False, None
            self._publish_status(mine._replace(address=address, incarnation=mine.incarnation + 1), now)

    def advance_generation(self, generation: int, now: float) -> None:
        """Moves this node to a higher generation, as a restart would, and has the identity saved to disk.

        If `generation` has reached `GENERATION_LIMIT`, takes a new node id instead.
        """
        if generation >= GENERATION_LIMIT:
            self.take_new_id(now)
            return
        core = self._core
        core.identity = attrs.evolve(core.identity, generation=generation)
        core.emit(Persist(core.identity))
        self._publish_generation(generation, now)

    def take_new_id(self, now: float) -> None:
        """Continues under a new random node id, after an id conflict or when the generations have run out."""
        core = self._core
        old = core.identity
        node_id = core.rng.randbytes(NODE_ID_BYTES)
        generation = old.generation if old.generation + 1 < GENERATION_LIMIT else 1
        core.identity = Identity(node_id=node_id, generation=generation, boot_id=core.rng.randbytes(BOOT_ID_BYTES))
        # Renew the source of encryption nonces, because a clone of this machine would generate the same nonces.
        core.frames.renew()
        core.emit(Persist(core.identity))
        core.emit(Conflict(old.node_id, node_id, core.me.status.address))
        core.table.remove(old.node_id, now)
        self._broadcaster.rows.discard(old.node_id)
        core.me.row = core.me.row._replace(status=core.me.status._replace(node_id=node_id))
        core.table.add(core.me, now)
        self._publish_generation(generation, now)

    def _publish_generation(self, generation: int, now: float) -> None:
        """Announces this node under a new generation (run number), as after a restart.

        The version numbers of its published data and of its load figures begin at 1 again.
        """
        me = self._core.me
        latest = me.to_member().sections
        me.offered_sections = me.unsent_sections = NO_SECTIONS
        me.sections = {kind: section._replace(generation=generation, version=1) for kind, section in latest.items()}
        section_versions = tuple(
            SectionVersion(kind, own.version, own.digest) for kind, own in sorted(me.sections.items())
        )
        me.row = me.row._replace(section_versions=section_versions)
        if me.vitals is not None:
            self._overwrite_vitals_version_counter(1, me.vitals, now)
        first = self._core.first_incarnation
        self._publish_status(me.status._replace(generation=generation, incarnation=first, rank=Rank.ALIVE), now)

    def _overwrite_vitals_version_counter(self, counter: int, packed_vitals: bytes, now: float) -> None:
        """Overwrites the version counter in this node's load figures (vitals).

        The counter also serves as `Node.clock`, so that clock jumps. Timestamps taken from it must be published again.
        """
        me = self._core.me
        me.vitals = counter.to_bytes(COUNTER_BYTES, "big") + packed_vitals[COUNTER_BYTES:]
        me.began_at = now - COUNTER_TICK_SECONDS * counter

    def _publish_status(self, status: MemberStatus, now: float) -> None:
        """Stores this node's new status, and gossips it at once unless the rate limit defers it to the next tick."""
        core, before = self._core, self._core.me.status
        core.me.row = MemberRow(status, core.me.row.section_versions)
        if status.generation == before.generation and status.incarnation > before.incarnation:
            change = ChangeKind.REFUTED if status.address == before.address else ChangeKind.ADDRESS
            core.report_change(status.node_id, change)
        core.table.mark_changed(core.me, now)
        self._broadcaster.queue_row(status.node_id, now, first=True)
        if self._immediate_gossip_limit.try_acquire(now):
            self._broadcaster.gossip_now(now)

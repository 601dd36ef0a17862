"""Detects failed members: pings one each interval, retries through other members and TCP, then suspects it.

    ping ------------------ direct deadline ------------------ end of the round
         ack: alive                          relays ping it too, TCP is tried
                                             ack through a relay: alive;   TCP answers: alive, `udp broken`
                                             nack: a relay hears this node, but not the target

Rounds overlap, one for each target, so a dead target does not delay the next probe. `probe_order` chooses the targets;
`sweep` and `membership/roll_call` add more after failures.

A single lost ping must not make a member suspect. Repeating it would use the same path, so SWIM asks other members, the
*relays*, to ping the target (ping-req). TCP is tried too, as in memberlist, because some networks drop only UDP. In
Lifeguard, missing nacks only make this node's timeouts longer. Here a suspicion needs a nack, as proof that this node
still receives packets. Otherwise a node that receives nothing would suspect one healthy member after the other.

`engine/periodic_tasks` starts the rounds; `engine/dispatch` passes in their timers and answers.
"""

from __future__ import annotations

from bisect import bisect

from ..dissemination.broadcast import Broadcaster
from ..dissemination.direct_updates import DirectUpdater
from ..dissemination.vitals_relay import VitalsRelay
from ..membership.member_updater import MemberUpdater
from ..membership.roll_call import RollCall
from ..membership.unknown_senders import UnknownSenderVerifier
from ..state.core import NodeCore
from ..state.member_entry import NEVER, MemberEntry
from ..state.rate_limits import put_bounded
from ..values.effects import ChangeKind, Outcome, Purpose, Token
from ..values.member import Address, Rank, State
from ..values.timing import min_suspicion_timeout
from ..values.vitals import PACKED_BYTES as VITALS_BYTES
from ..wire import codec as wire
from ..wire.frames import PAYLOAD_BYTES
from ..wire.messages import Ack, Nack, NotMeReply
from .probe_order import ProbeOrder
from .probe_round import ProbeRound, add_rtt_sample, direct_ack_timeout
from .route_outages import RouteOutageTracker
from .sweep import SilentMemberSweep, is_silent

# Seconds for which a late ack still updates the round-trip estimate. If late acks were ignored, a slow peer would
# always get a timeout that it cannot meet.
_LATE_ACK_SECONDS = 10.0
# Probe intervals after a ping during which another member's late report of failure (nack) still counts as evidence.
# This applies only to the extra probes that confirm suspicions.
_LATE_NACK_INTERVALS = 3
# Share of a probe's remaining time that another member, asked to ping the target, may wait for the ack. The rest lets
# its report of failure arrive in time.
_RELAY_WAIT_SHARE = 0.8
# When this node asks other members to ping a target, it prefers those heard from within the last second, then those
# heard from within the last 10 seconds.
_RECENT_CONTACT_SECONDS = (1.0, 10.0)
# Maximum number of members remembered for having ignored a request to ping another member, to bound memory. They are
# remembered so that each lengthens this node's timeouts only once, until it is heard from again.
_MAX_UNRESPONSIVE_RELAYS = 1024
_MAX_TARGET_ATTEMPTS = 8  # attempts per probe interval to find a target that is not being probed already


class Prober:
    """Runs the probe rounds of this node."""

    def __init__(  # noqa: PLR0913, PLR0917 - the parts that it uses
        self,
        core: NodeCore,
        broadcaster: Broadcaster,
        direct_updater: DirectUpdater,
        vitals: VitalsRelay,
        member_updater: MemberUpdater,
        unknown_senders: UnknownSenderVerifier,
        roll_call: RollCall,
    ) -> None:
        self._core = core
        self._unknown_senders = unknown_senders
        self._broadcaster = broadcaster
        self._direct_updater = direct_updater
        self._vitals = vitals
        self._member_updater = member_updater
        self._roll_call = roll_call
        self._probes: dict[int, ProbeRound] = {}
        """Recent probe rounds by request id, oldest first. Finished rounds stay for a while, to match late acks."""
        self._in_flight: dict[bytes, ProbeRound] = {}
        """The unfinished probe round of each target, by node id."""
        self._order = ProbeOrder(core)
        self._sweep = SilentMemberSweep(core)
        self._route_outages = RouteOutageTracker(core)
        self._nack_missed_at: dict[bytes, float] = {}
        """When each member last ignored this node's request to ping another member, by node id."""

    def start_next_probes(self, now: float) -> None:
        """Starts the probes of one protocol period: extra probes of long-silent members, and one regular probe."""
        self._drop_old_rounds(now)
        for target in self._sweep.next_targets(now):
            if target not in self._in_flight:
                self._core.count("probes of a sweep")
                self._start_round(target, now)
        for _ in range(_MAX_TARGET_ATTEMPTS):
            target = self._order.next_target(now)
            if target is None:
                return
            if target not in self._in_flight:
                self._start_round(target, now)
                return

    def start_roll_call(self, now: float) -> None:
        """Starts a roll call: extra probes of the members after this node on the ring of ids, to confirm suspicions."""
        self._roll_call.choose_targets(now)
        for _ in range(self._core.settings.max_accusers):
            self._probe_next_in_roll_call(now)

    def _probe_next_in_roll_call(self, now: float) -> None:
        for target in self._roll_call.remaining_targets:
            if target not in self._in_flight:
                self._start_round(target, now)
                if probe := self._in_flight.get(target):
                    probe.is_roll_call = True
                    return

    def on_icmp_error(self, to: Address) -> None:
        """Records an ICMP error, other than "port unreachable" from the target itself, for a datagram sent to `to`.

        Running probes of that address then distrust a TCP reset, which may come from a router or filter.
        """
        for probe in self._in_flight.values():
            if self._core.table.address_of(probe.target) == to:
                probe.is_reset_doubtful = True

    def _drop_old_rounds(self, now: float) -> None:
        limit = now - _LATE_ACK_SECONDS * self._core.health.multiplier
        for request, probe in list(self._probes.items()):
            if probe.sent_at > limit:
                return
            # A pause of this process can leave a round open, which would block further probes of its target.
            self._close_round(probe)
            del self._probes[request]

    def _start_round(self, target: bytes, now: float) -> None:
        core = self._core
        entry = core.table.get(target)
        if entry is None or entry.status.address is None:
            return
        probe = ProbeRound(
            core.new_request_id(), target, entry.status.generation, now, was_silent=is_silent(entry, now)
        )
        self._unknown_senders.expect_ack(probe.request_id, entry.status.address)
        self._probes[probe.request_id] = self._in_flight[target] = probe
        core.count("probes sent")
        core.send_datagram(self.build_ping(entry, probe.request_id, now), entry.status.address)
        core.set_timer(Purpose.DIRECT, direct_ack_timeout(core, entry), number=probe.request_id)

    def build_ping(self, entry: MemberEntry, request_id: int, now: float) -> bytes:
        """Returns a ping to a member, with queued gossip and other members' load figures piggybacked on it."""
        ping = self._core.pack_ping(entry.status, request_id, now)
        # The target may be a fake member with a victim's address. Piggybacked updates would then be lost, and would
        # flood the victim, so send the bare ping.
        if self._is_probed_as_possible_fake(entry, now):
            return ping
        free_bytes = PAYLOAD_BYTES - wire.PING_BYTES - VITALS_BYTES - len(self._core.own_address_item())
        updates = self._broadcaster.take_broadcasts(free_bytes)
        updates += self._direct_updater.pack_recent_update_notices(free_bytes - sum(map(len, updates)), now)
        vitals = self._vitals.take_vitals_to_relay(entry.node_id, free_bytes - sum(map(len, updates)), now)
        return b"".join((ping, *updates, *vitals))

    def _is_probed_as_possible_fake(self, entry: MemberEntry, now: float) -> bool:
        return is_silent(entry, now) and self._sweep.is_running

    def running_round(self, request_id: int) -> ProbeRound | None:
        """Returns the probe round with this request id, or None if the round is unknown or has ended."""
        probe = self._probes.get(request_id)
        return None if probe is None or probe.is_done else probe

    def start_indirect_probe(self, request_id: int, now: float) -> None:
        """Asks other members (relays) to ping a target that has not acked in time, and pings it over TCP too."""
        probe = self.running_round(request_id)
        if probe is None or probe.is_indirect:
            return
        probe.is_indirect = True
        if probe.is_roll_call:
            self._probe_next_in_roll_call(now)
        core, settings = self._core, self._core.settings
        entry = core.table.get(probe.target)
        if entry is None or entry.status.address is None:
            self._close_round(probe)
            return
        if probe.is_roll_call:
            # Ping the target again, in case the first ping was lost. Use a new request id: with the first id, the ack
            # would be timed from the first ping and inflate the round-trip estimate.
            core.send_datagram(
                core.pack_ping(entry.status, core.new_request_id(), now, with_vitals=False), entry.status.address
            )
        # Try the other members and TCP in parallel, with one deadline.
        multiplier = core.health.multiplier
        period_ends_at = probe.sent_at + settings.probe_interval * multiplier
        deadline = min(period_ends_at, now + settings.probe_timeout * multiplier)
        seconds_left = max(deadline - now, 0.0)
        self._send_ping_requests(probe, entry, entry.status.address, seconds_left, now)
        if settings.tcp_fallback:
            token = Token(Purpose.FALLBACK, number=request_id)
            core.send_tcp_request(token, entry.status.address, self.build_ping(entry, request_id, now), seconds_left)
        core.set_timer(Purpose.ROUND, seconds_left, number=request_id)

    def _send_ping_requests(
        self, probe: ProbeRound, target: MemberEntry, target_address: Address, seconds_left: float, now: float
    ) -> None:
        """Asks relays to ping the target of a probe (SWIM's ping-req), and to ack or nack within `seconds_left`."""
        core = self._core
        wait_ms = min(int(seconds_left * _RELAY_WAIT_SHARE * 1000), 0xFFFF)  # the field has 16 bits
        target_fields = (probe.target, target.status.generation, wait_ms)
        relays = self._choose_relays(probe.target, now)
        if self._is_probed_as_possible_fake(target, now):
            relays = relays[:1]
        for relay in relays:
            probe.relays.add(relay.node_id)
            if relay.status.address is not None:
                request = wire.pack_ping_request(probe.request_id, core.sender_status, target_fields, target_address)
                updates = self._broadcaster.take_broadcasts(PAYLOAD_BYTES - len(request))
                core.send_datagram(b"".join((request, *updates)), relay.status.address)

    def _choose_relays(self, target: bytes, now: float) -> list[MemberEntry]:
        """Returns the alive members that should ping `target` for this node, preferring those heard from recently.

        After many deaths at once, the members heard from recently are the ones that can still answer.
        """
        core, wanted = self._core, self._core.settings.relays
        recent = [node_id for node_id in core.recent_senders if node_id != target]
        drawn = core.rng.sample(recent, len(recent)) + core.table.living.sample(core.rng, wanted + 1)
        entries = core.table.entries(node_id for node_id in dict.fromkeys(drawn) if node_id != target)
        usable = [entry for entry in entries if entry.state is State.ALIVE]
        usable.sort(
            key=lambda entry: (
                self._is_unresponsive_relay(entry),
                bisect(_RECENT_CONTACT_SECONDS, now - entry.last_contact),
            )
        )
        return usable[:wanted]

    def _is_unresponsive_relay(self, entry: MemberEntry) -> bool:
        """Returns whether this member left a ping request unanswered, and has sent no packet since."""
        return entry.last_contact < self._nack_missed_at.get(entry.node_id, NEVER)

    def on_ack(self, ack: Ack, source: Address | None, now: float) -> None:
        """Ends the probe round that this ack answers, as a success.

        `source` is the ack's source address, or None for a relayed ack. A direct ack also gives a round-trip sample,
        verifies the address, and shows that UDP works.
        """
        probe = self._probes.get(ack.request_id)
        if probe is None or ack.sender.node_id != probe.target or ack.sender.generation < probe.generation:
            return
        probe.awaits_nack = False
        self._route_outages.on_ack(probe.target)
        if self._core.table.get(probe.target) is None:
            return  # the target was removed from the table after the ping was sent
        entry = self._core.table.get_for_update(probe.target)
        if source is not None:
            self._record_rtt(entry, now - probe.sent_at)
            entry.validated_address = entry.reached_address = source
            self._core.record_observed_address(ack.items.observed_address)
            if entry.udp_broken:
                entry.udp_broken = False
                self._core.report_change(probe.target, ChangeKind.UDP_WORKS)
        if not probe.is_done:
            self._close_round(probe)
            self._core.count("probes acked")
            self._core.health.lower_score()
            if probe.was_silent:
                self._sweep.on_probe_acked()

    def _record_rtt(self, entry: MemberEntry, sample: float) -> None:
        core = self._core
        entry.rtt = add_rtt_sample(entry.rtt, sample)
        core.rtt = add_rtt_sample(core.rtt, sample)
        core.round_trips.observe(sample)

    def on_nack(self, nack: Nack, now: float) -> None:
        """Records a relay's report (nack) that it could not reach the target. Ends the probe if all attempts failed."""
        probe = self._probes.get(nack.request_id)
        if probe is None or nack.sender.node_id not in probe.relays:
            return
        probe.nacks.add(nack.sender.node_id)
        # This probe was sent to confirm a suspicion, and is not repeated. So a report of failure (nack) counts even
        # after the probe has ended. Such reports are often late, because all nodes send these probes at the same time.
        if probe.awaits_nack and now < probe.sent_at + _LATE_NACK_INTERVALS * self._core.settings.probe_interval:
            self._suspect_if_justified(probe, now)
        self._end_round_if_failed(probe, now)

    def on_not_me(self, message: NotMeReply, now: float) -> None:
        """Starts the indirect probe at once, because another node has answered at the target's address."""
        probe = self._probes.get(message.request_id)
        if probe is not None:
            probe.is_reset_doubtful = True
            self.start_indirect_probe(message.request_id, now)

    def on_tcp_ping_outcome(self, request_id: int, outcome: Outcome, now: float) -> Ack | None:
        """Handles the outcome of the ping over TCP. Returns the target's ack, or None if there is no valid ack."""
        probe = self.running_round(request_id)
        if probe is None:
            return None
        if not isinstance(outcome, bytes):
            probe.tcp_outcome = outcome
            self._end_round_if_failed(probe, now)
            return None
        ack = self._core.decode_reply(outcome)
        if not isinstance(ack, Ack) or ack.sender.node_id != probe.target or ack.request_id != request_id:
            return None
        probe.tcp_outcome = outcome
        probe.target_restarted = ack.sender.generation > probe.generation
        return ack

    def _end_round_if_failed(self, probe: ProbeRound, now: float) -> None:
        if probe.have_indirect_probes_failed(tcp_asked=self._core.settings.tcp_fallback):
            self.end_unacked_round(probe.request_id, now)

    def end_unacked_round(self, request_id: int, now: float) -> None:
        """Decides the result of a probe that got no ack over UDP: the target is alive if it answered over TCP.

        Otherwise the probe has failed, and the target may become suspect.
        """
        probe = self.running_round(request_id)
        if probe is None:
            return
        self._close_round(probe)
        core = self._core
        entry = core.table.get(probe.target)
        # The target answered over TCP only. Flag UDP to it as broken, unless a restart explains the missing ack.
        if isinstance(probe.tcp_outcome, bytes):
            core.count("probes acked by stream")
            self._route_outages.on_ack(probe.target)
            core.health.lower_score()
            if entry is not None and not entry.udp_broken and not probe.target_restarted:
                core.table.get_for_update(probe.target).udp_broken = True
                core.report_change(probe.target, ChangeKind.UDP_BROKEN)
            return
        # Nobody reached the target.
        core.count("probes failed")
        self._update_local_health(probe, now)
        if probe.was_silent and probe.nacks:
            self._sweep.on_probe_failed()
        self._suspect_if_justified(probe, now)

    def _suspect_if_justified(self, probe: ProbeRound, now: float) -> None:
        """Suspects the target of a failed probe, unless the failure may be the fault of this node or of its route."""
        entry = self._core.table.get(probe.target)
        if entry is None or (probe.is_roll_call and entry.last_contact > probe.sent_at):
            return
        is_in_grace = False
        # If the ping could not be sent, the route may be down only briefly. Allow a grace period for that.
        if probe.send_failed:
            if not probe.nacks:
                # Nothing shows that anybody has tried the target: the ping was not sent, and no relay reported a
                # failure.
                return
            is_in_grace = self._route_outages.record_outage_and_check_grace_period(entry, now)
        probe.awaits_nack = probe.is_roll_call and not probe.nacks
        if not is_in_grace and self._may_suspect(probe, entry, now):
            self._member_updater.suspect_member(entry, now, refused=probe.is_connection_refused(entry.last_contact))
        elif probe.is_roll_call and entry.state is State.SUSPECT:
            # This node could not confirm the suspicion, for example because the members that it asked to ping the
            # target are dead too. Schedule more probes to try again.
            self._roll_call.schedule(now)

    def _update_local_health(self, probe: ProbeRound, now: float) -> None:
        """Adjusts this node's timeouts after a failed probe, in case the node itself is slow (as in Lifeguard).

        The members that were asked to ping the target should each have reported their failure (a nack). Each missing
        report suggests that this node is slow, and lengthens its timeouts. Each received report shortens them.
        """
        core = self._core
        # Count a member that did not reply only once, until it is heard from again. Otherwise dead members would
        # lengthen the timeouts at every probe after a mass failure.
        missing_nacks = 0
        for relay in core.table.entries(probe.relays - probe.nacks):
            if relay.state is State.ALIVE and not self._is_unresponsive_relay(relay):
                missing_nacks += 1
                put_bounded(self._nack_missed_at, relay.node_id, now, _MAX_UNRESPONSIVE_RELAYS)
        # If nothing at all has arrived since the ping, this node may be cut off rather than slow, so change nothing.
        had_contact = (core.health.last_contact or NEVER) > probe.sent_at
        if probe.nacks or had_contact:
            core.health.raise_score(missing_nacks - len(probe.nacks))

    def _may_suspect(self, probe: ProbeRound, entry: MemberEntry, now: float) -> bool:
        """Returns whether a failed probe is enough evidence to suspect its target, whose entry is `entry`."""
        core = self._core
        if not entry.is_living or now < core.no_accusations_until:
            return False
        if entry.status.generation != probe.generation:
            return False  # the target has restarted since the ping, so the failure concerns its previous process
        silence = core.health.seconds_since_contact(now)
        min_timeout = min_suspicion_timeout(core.settings, core.table.cluster_size)
        # The probe may have failed only because this node cannot receive packets. So suspect the target only if another
        # member has replied that it cannot reach the target either (a nack). Waive this if there is nobody to ask, or
        # if this node has received nothing for a long time.
        if silence < 2 * min_timeout:
            if core.health.isolated:
                return False
            possible_relays = core.table.alive_count - 1
            if entry.state is State.ALIVE:
                possible_relays -= 1
            if not probe.nacks and possible_relays > 0:
                core.count("accusations without witness withheld")
                return False
        if entry.status.rank is not Rank.ALIVE:
            return True  # the limit below applies only to new suspicions, and this one exists already
        # A node that cannot receive would suspect every member, so limit the suspicions that no other node has
        # confirmed. Skip the limit while this node probes for fake members, if another member's reply (a nack) shows
        # that it can receive.
        return (self._sweep.is_running and bool(probe.nacks)) or self._member_updater.may_open_suspicion()

    def _close_round(self, probe: ProbeRound) -> None:
        probe.is_done = True
        if self._in_flight.get(probe.target) is probe:
            del self._in_flight[probe.target]

    def on_send_error(self, to: Address) -> None:
        """Tells the running probes that a datagram to the address `to` could not be sent.

        A probe whose target has that address is marked `send_failed`. If a member at that address was asked to ping a
        target, it never got the request, so the probe stops waiting for its reply.
        """
        for probe in self._in_flight.values():
            if self._core.table.address_of(probe.target) == to:
                probe.send_failed = True
            probe.relays = {relay for relay in probe.relays if self._core.table.address_of(relay) != to}

    def ping_dead_member(self, entry: MemberEntry, now: float) -> None:
        """Pings a dead member, without starting a probe round, to find out whether it has returned."""
        if entry.status.address is not None:
            number = self._core.new_request_id()
            self._unknown_senders.expect_ack(number, entry.status.address)
            self._core.send_datagram(self.build_ping(entry, number, now), entry.status.address)

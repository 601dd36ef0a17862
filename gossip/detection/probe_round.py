"""One probe round: its state, its deadline for the direct ack, and what a failure says about the target.

A failed round counts as **refused** when the target's machine answered that no agent listens there. This means that it
reset the TCP connection of the fallback, and nothing in the round contradicts it. A reset must carry the sequence
number of the connection, so it comes from the target or from a filter on the way. Each of these contradicts it:

    a packet from the target since the ping      the target lives, whatever the filter says
    an ICMP message from another machine         a router or a filter on the way refuses, not the target
    an ICMP message of another kind              a host or network is unreachable, or an administrator prohibits it
    another node's answer from that address      another node has this address now

An ICMP message "port unreachable" from the target (RFC 1122, 3.2.2.1) confirms a refusal, but is not required: kernels
limit how many they send, and filters drop them. It does not end the wait for an ack either. Otherwise an agent that
restarts during the round would be suspected, and forged ICMP messages could shorten the rounds.

`prober` runs the rounds; `responder` uses the same deadline for relayed pings.
"""

from __future__ import annotations

import attrs

from ..state.core import NodeCore
from ..state.member_entry import MemberEntry, RttEstimate
from ..values.effects import ConnectionRefused, Outcome

# Weights of a new sample in the smoothed round-trip time and in its mean deviation, as in TCP (RFC 6298).
_RTT_GAIN, _DEVIATION_GAIN = 1 / 8, 1 / 4
# Bounds of the adaptive deadline for a direct ack, as multiples of `probe_timeout`.
_MIN_ACK_TIMEOUT_FACTOR, _MAX_ACK_TIMEOUT_FACTOR = 0.2, 4.0
# Largest share of a probe interval to wait for a direct ack. The indirect probe needs the remaining time.
_MAX_ACK_WAIT_SHARE = 0.75


@attrs.define(eq=False)
class ProbeRound:
    """The state of one probe of one member: the direct ping, and the indirect probe that follows if no ack comes."""

    request_id: int
    target: bytes
    generation: int
    sent_at: float
    was_silent: bool
    """True if the target had sent this node no packet for 30 s when the probe began."""
    is_roll_call: bool = False
    """True if this probe belongs to a roll call: extra probes that each node sends to confirm suspicions quickly."""
    is_indirect: bool = False
    """True once the fallback has begun: other members are asked to ping the target, and TCP is tried if enabled."""
    relays: set[bytes] = attrs.Factory(set[bytes])
    nacks: set[bytes] = attrs.Factory(set[bytes])
    """Ids of the members that were asked to ping the target, and reported that they got no answer."""
    tcp_outcome: Outcome | None = None
    """Result of pinging the target over TCP: the ack's bytes, a refused connection, or a timeout. None until then."""
    target_restarted: bool = False
    """True if the target answered over TCP with a newer generation. Its restart explains the unanswered UDP ping."""
    is_done: bool = False
    awaits_nack: bool = False
    """True if this probe has failed, but may still make the target suspect if another member reports failure late.

    Only the extra probes that confirm suspicions wait like this. A late ack clears the flag.
    """
    send_failed: bool = False
    """True if the operating system could not send the ping, for example because it has no route to the target."""
    is_reset_doubtful: bool = False
    """True if a TCP reset during this probe may have come from a filter or another node, and not from the target."""

    def have_indirect_probes_failed(self, *, tcp_asked: bool) -> bool:
        """Returns whether the pings by other members and the ping over TCP have all failed, so waiting is futile."""
        has_tcp_failed = not tcp_asked or (self.tcp_outcome is not None and not isinstance(self.tcp_outcome, bytes))
        return bool(self.relays) and self.nacks >= self.relays and has_tcp_failed

    def is_connection_refused(self, last_contact: float) -> bool:
        """Returns whether the target's machine reset the TCP connection, which shows that no agent listens there.

        `last_contact` is the time of the target's last packet. A packet since the ping disproves the reset.
        """
        reset = isinstance(self.tcp_outcome, ConnectionRefused) and self.tcp_outcome.closed
        return reset and not self.is_reset_doubtful and not self.send_failed and last_contact <= self.sent_at


def direct_ack_timeout(core: NodeCore, entry: MemberEntry) -> float:
    """Returns the seconds to wait for a member's direct ack, derived from its round-trip times, within bounds.

    A member without measurements gets the estimate over all members. A timeout that is too short does little harm: it
    only starts the indirect probe early.
    """
    settings = core.settings
    wait = settings.probe_timeout
    if estimate := entry.rtt or core.rtt:
        rtt, deviation = estimate
        wait = rtt + 4 * deviation
        wait = min(
            max(wait, _MIN_ACK_TIMEOUT_FACTOR * settings.probe_timeout),
            _MAX_ACK_TIMEOUT_FACTOR * settings.probe_timeout,
        )
    return min(wait, _MAX_ACK_WAIT_SHARE * settings.probe_interval) * core.health.multiplier


def add_rtt_sample(estimate: RttEstimate | None, sample: float) -> RttEstimate:
    """Returns the estimate after one more round trip of `sample` seconds."""
    if estimate is None:
        return sample, sample / 2
    rtt, deviation = estimate
    return rtt + _RTT_GAIN * (sample - rtt), deviation + _DEVIATION_GAIN * (abs(rtt - sample) - deviation)

"""Estimates round-trip times, and derives how long a probe waits for the direct ack."""

from __future__ import annotations

from ..state.core import Core
from ..state.entry import Entry

# Weights of a new sample in the estimate and in its deviation, as in TCP (RFC 6298).
_GAIN, _SPREAD_GAIN = 1 / 8, 1 / 4
# Bounds of the adaptive direct deadline, in probe timeouts, and its largest share of a probe interval. The rest of the
# interval is for the relays.
_SHORTEST_DIRECT, _LONGEST_DIRECT, _DIRECT_SHARE = 0.2, 4.0, 0.75


def direct_timeout(core: Core, entry: Entry) -> float:
    """Returns the seconds to wait for the direct ack of a member, derived from its round trips, within bounds.

    For a member without round trips, those of all others are used. A wait that is too short only asks relays and TCP
    early.
    """
    settings = core.settings
    wait = settings.probe_timeout
    rtt, spread = (core.rtt, core.rtt_spread) if entry.rtt is None else (entry.rtt, entry.rtt_spread)
    if rtt is not None:
        wait = rtt + 4 * spread
        wait = min(max(wait, _SHORTEST_DIRECT * settings.probe_timeout), _LONGEST_DIRECT * settings.probe_timeout)
    return min(wait, _DIRECT_SHARE * settings.probe_interval) * core.health.stretch


def estimated(rtt: float | None, spread: float, sample: float) -> tuple[float, float]:
    """Returns the estimate and its deviation after one more sample."""
    if rtt is None:
        return sample, sample / 2
    return rtt + _GAIN * (sample - rtt), spread + _SPREAD_GAIN * (abs(rtt - sample) - spread)

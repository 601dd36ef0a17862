"""Lists the names of gossip's event counters, so that `metrics.py` can export each counter while it is still 0.

A test checks this list against the source code. A counter that is missing from the list is still exported, but only
after its first event.
"""

from ...gossip.state.rate_limits import TABLE_FULL
from ...gossip.wire.frames import WRONG_KEY

_PACKET_REFUSAL_REASONS = (WRONG_KEY, "frame magic", "frame version", "replayed")
_STREAM_FAILURES = ("broken", "made way", "no descriptors left", "no frame", "too many", "too slow")
_NEW_NODE_ID_REFUSAL_REASONS = (TABLE_FULL, "too many a second", "too many a second from one member")

# The names of gossip's event counters. Counters that `metrics.py` already lists by name are not repeated here.
OTHER_COUNTERS = (
    *(f"refused: {reason}" for reason in _PACKET_REFUSAL_REASONS),
    *(f"streams: {reason}" for reason in _STREAM_FAILURES),
    *(f"new ids refused: {reason}" for reason in _NEW_NODE_ID_REFUSAL_REASONS),
    "sections refused: too many bytes of sections",
    "malformed: anything",
    "accusations of a refusal",
    "accusations without witness withheld",
    "calls of strangers",
    "datagrams returned: other reasons",
    "datagrams returned: port closed",
    "items of unknown type",
    "long messages refused",
    "probes of a sweep",
    "pulls refused busy",
    "pushes refused",
    "replies refused",
    "rows of the dead ignored",
    "section.forged",
    "sections not pulled: too many",
    "streams with an unproven address",
    "unexpected requests",
    "vitals.forged",
)

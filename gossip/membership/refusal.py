"""Evidence of refusal: the machine of a suspect answers that no agent listens there.

Silence has many causes (packet loss, a partition, an overloaded node), so it needs a long suspicion. A TCP reset has
few: the agent has ended, has not started yet, or a packet filter rejects. So two members that got a reset shorten the
suspicion to `refused_timeout`. The alternatives were:

an ICMP message alone           an attacker who guesses the port can forge it
dead at the first refusal       wrong for a crashed agent that is restarted within 2 s
one accuser                     a filter that rejects a single peer would suffice; used only with fewer than 4 alive
FIN of permanent connections    the fastest (Akka, Erlang), but each node must keep connections open

A filter that rejects makes a running agent look refused. That agent learns it from the acks to its pings, and refutes.
"""

from __future__ import annotations

from collections.abc import Iterable
from hashlib import blake2b
from itertools import islice

from ..values.member import LivenessClaim

# Number of members that probe a suspect immediately after it refused a connection. Two refusals shorten the suspicion.
CONFIRMERS = 4
# Seconds over which the confirming members spread their probes, so that a restarting agent does not miss all four.
CONFIRM_SECONDS = 0.5
# With fewer members alive than this, one refused connection is enough to shorten a suspicion.
_FEW = 4
# Saves work in `confirms`: a node whose hash is above 64 / N of the range is almost never among the lowest. So of N
# members only about 64 compute the hashes of all others.
_LIKELY = 64


def suffices(claim: LivenessClaim, alive: int) -> bool:
    """Returns True if the suspect refused the connections of enough accusers to be declared dead early.

    `alive`: number of members shown alive.
    """
    return len(claim.refused) >= (2 if alive >= _FEW else 1)


def confirms(mine: bytes, claim: LivenessClaim, members: Iterable[bytes], count: int) -> bool:
    """Returns True if the node `mine` must probe the suspect: it has one of the lowest rendezvous hashes.

    All members agree on them without a message (Thaler and Ravishankar, "Using name-based mappings to increase hit
    rates", 1998). If each node decided at random, nobody would probe in one case of fifty. `members`: ids of the
    `count` members shown alive.
    """
    seed = claim.node_id + claim.generation.to_bytes(8, "big")
    own = _weight(seed, mine)
    if own * count > _LIKELY << 64:
        return False
    others = (node_id for node_id in members if node_id not in {mine, claim.node_id})
    before = (node_id for node_id in others if _weight(seed, node_id) < own)
    return len(list(islice(before, CONFIRMERS))) < CONFIRMERS


def _weight(seed: bytes, node_id: bytes) -> int:
    return int.from_bytes(blake2b(seed + node_id, digest_size=8).digest(), "big")

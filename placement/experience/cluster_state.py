"""The state of the cluster besides the nodes themselves: reservations, observations, failures.

The agent's `node/history` and a client's replica build it; `place` reads it through a `Situation`.
"""

from __future__ import annotations

from collections.abc import Mapping
from types import MappingProxyType

import attrs

from ...capabilities.support.pickling import picklable
from .failures import Failures
from .observations import Observations

_NOTHING: Mapping[str, int] = MappingProxyType({})


@picklable
@attrs.frozen(kw_only=True)
class ClusterState:
    """What placement knows besides the nodes: reserved memory, earlier runs and failures.

    `reservations` holds the reserved MiB of each node, by `NodeFacts.key`.

    `epoch` converts between two clocks: `now + epoch` is the current time on the clock of the recorded runs and
    failures. An agent records them in wall time, which stays valid after a reboot, but passes monotonic time as `now`.
    `epoch` is 0 if both use the same clock.
    """

    reservations: Mapping[str, int] = _NOTHING
    observations: Observations = attrs.field(factory=Observations)
    failures: Failures = attrs.field(factory=Failures)
    epoch: float = 0.0


NO_STATE = ClusterState()

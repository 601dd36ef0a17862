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
    """What placement knows besides the nodes: reserved MiB per node (by `NodeFacts.key`), earlier runs and failures.

    Add `epoch` to the `now` of a call to compare it with the times of observations and failures. In an agent, `epoch`
    is wall time minus monotonic time, because recorded times must stay valid after a reboot. It is 0 if both use the
    same clock.
    """

    reservations: Mapping[str, int] = _NOTHING
    observations: Observations = attrs.field(factory=Observations)
    failures: Failures = attrs.field(factory=Failures)
    epoch: float = 0.0


NO_STATE = ClusterState()

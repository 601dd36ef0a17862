"""The table of all calls of the local API. Each module of this folder declares its calls in `CALLS`."""

from __future__ import annotations

from ..agent_handle import AgentHandle
from ..registry import Api
from . import (
    claimed,
    claims,
    cluster,
    doctor,
    held,
    history,
    keys,
    labels,
    nodes,
    placement,
    reload,
    replicate,
    runtimes,
    schedule,
    watch,
)

CALLS = (
    *nodes.CALLS,
    *placement.CALLS,
    *watch.CALLS,
    *replicate.CALLS,
    *labels.CALLS,
    *reload.CALLS,
    *schedule.CALLS,
    *claims.CALLS,
    *held.CALLS,
    *claimed.CALLS,
    *runtimes.CALLS,
    *history.CALLS,
    *cluster.CALLS,
    *doctor.CALLS,
    *keys.CALLS,
)


def api_for(agent: AgentHandle) -> Api:
    return Api(agent, CALLS)

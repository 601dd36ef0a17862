"""Lets pickles find `AgentSituation` under the module name that release 0.15 uses."""

from ..inputs.agent_situation import AgentSituation

__all__ = ["AgentSituation"]

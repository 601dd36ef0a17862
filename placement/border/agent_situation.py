"""Re-exports `AgentSituation` under the module path that the pickles of releases since 0.14 contain."""

from ..inputs.agent_situation import AgentSituation

__all__ = ["AgentSituation"]

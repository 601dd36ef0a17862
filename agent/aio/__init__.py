"""The async client, for asyncio and trio. `Client` needs only the standard library and msgpack.

`Client` talks to the agent that already runs on this machine. `open_agent` starts an agent for the calling program.
`open_local_agent` uses the machine's agent if there is one, and otherwise starts an agent.
"""

from .client import Client
from .opening import open_agent, open_local_agent

__all__ = ["Client", "open_agent", "open_local_agent"]


def __dir__() -> list[str]:
    return __all__

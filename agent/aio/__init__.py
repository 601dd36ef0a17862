"""The async client, for asyncio and trio. `Client` needs only the standard library and msgpack.

`Client` asks the machine's agent, `open_agent` starts an agent for the program, and `open_local_agent` does whichever
is needed.
"""

from .client import Client
from .opening import open_agent, open_local_agent

__all__ = ["Client", "open_agent", "open_local_agent"]


def __dir__() -> list[str]:
    return __all__

"""The asyncio client of the local socket. Uses only the standard library and msgpack."""

from .client import Client

__all__ = ["Client"]


def __dir__() -> list[str]:
    return __all__

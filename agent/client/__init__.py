"""The blocking client of the local socket. Uses only the standard library and msgpack.

The client is imported at first use, because the agent needs only the frames and the shapes of answers from here.
"""

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .client import PROTOCOL, Client

__all__ = ["PROTOCOL", "Client"]


if not TYPE_CHECKING:  # a type checker would accept every misspelled name

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from . import client

        return getattr(client, name)


def __dir__() -> list[str]:
    """Lists only the public names, not the modules of the package (PEP 562)."""
    return sorted(__all__)

"""The blocking client of the agent's Unix socket, and the methods and result types that all clients share.

This package uses only the standard library and msgpack. The class `Client` is imported at its first use, because the
agent process also imports this package but needs only the subpackage `values`.
"""

from ...capabilities.support.lazy_names import make_lazy_getattr

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .client import PROTOCOL, Client

__all__ = ["PROTOCOL", "Client"]


# Hide `__getattr__` from type checkers, which would otherwise accept every misspelled name.
if not TYPE_CHECKING:
    __getattr__ = make_lazy_getattr(globals(), lambda _: [".client"])


def __dir__() -> list[str]:
    """Makes `dir()` of this package list only the public names, and not the package's modules (PEP 562)."""
    return sorted(__all__)

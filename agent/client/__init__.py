"""The blocking client of the local socket, and the methods and result types that all clients share.

This package uses only the standard library and msgpack. The client class is imported at first use, because the agent
process also imports this package but needs only the subpackage `values`.
"""

from ...capabilities.support.lazy_names import make_lazy_getattr

TYPE_CHECKING = False
if TYPE_CHECKING:
    from .client import PROTOCOL, Client

__all__ = ["PROTOCOL", "Client"]


if not TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = make_lazy_getattr(globals(), lambda _: [".client"])


def __dir__() -> list[str]:
    """Lists only the public names, not the modules of the package (PEP 562)."""
    return sorted(__all__)

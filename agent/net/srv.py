"""SRV records (RFC 2782) as seeds. Uses dnspython, which is imported only if a seed needs it.

The system's resolver has no function for SRV. Implementing it here would need search lists, retries, TCP and EDNS.
dnspython is the optional extra `srv`, because few installations use such records.
"""

from __future__ import annotations

from typing import Any

from ...gossip.values.member import Address
from ..errors import BadConfiguration

# Limit of targets of one record. Others are ignored.
MOST_TARGETS = 32
EXTRA = "pip install 'shoal[srv]'"


class NoRecord(Exception):
    """The name has no usable SRV record now. The message says why."""


def check_library(name: str) -> None:
    """Raises BadConfiguration when dnspython is not installed."""
    try:
        _resolver_module()
    except ImportError as error:
        raise BadConfiguration(
            f"gossip.seeds: srv:{name} needs the library dnspython, which is not installed", hint=EXTRA
        ) from error


def targets(name: str, seconds: float) -> list[Address]:
    """Returns the targets of a record with their ports, by priority and weight. Blocks for at most `seconds`.

    Raises:
        NoRecord: there is none, or no name server answered.
    """
    module = _resolver_module()
    try:
        answer: Any = resolver().resolve(name, "SRV", lifetime=seconds, search=False)
    except module.NXDOMAIN:
        raise NoRecord("there is no such name") from None
    except module.NoAnswer:
        raise NoRecord("the name has no SRV record") from None
    except module.LifetimeTimeout:
        raise NoRecord(f"no name server answered within {seconds:.0f} s") from None
    except Exception as error:  # noqa: BLE001 a bad reply of a name server must not crash the agent
        raise NoRecord(f"{type(error).__name__}: {error}") from None
    records = sorted((record.priority, -record.weight, str(record.target), int(record.port)) for record in answer)
    # A target of "." means that the service does not exist.
    found = [(host.rstrip("."), port) for _, _, host, port in records if host != "." and port > 0]
    if not found:
        raise NoRecord("the record says that the service is not offered")
    return found[:MOST_TARGETS]


def resolver() -> Any:
    """Returns the resolver of this machine with the current resolv.conf."""
    return _resolver_module().Resolver()


def _resolver_module() -> Any:
    import dns.resolver

    return dns.resolver

"""Remembers the IP addresses of the cluster's members, from which a relay accepts connections. It does no I/O."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable
from typing import NamedTuple

# An address stays valid for this long after the agent has stopped listing it. An agent that has just restarted lists
# only the nodes that it has found so far.
_UNLISTED_SECONDS = 60.0


class AdmittedAddresses(NamedTuple):
    """The members' IP addresses, and the networks, such as `172.17.0.0/16`, of this machine and its containers."""

    hosts: Iterable[str]
    networks: Iterable[str] = ()


class MemberAddresses:
    """The addresses that the agent has listed. Only a later list can remove one, so they outlast an absent agent."""

    def __init__(self) -> None:
        self._unlisted_since: dict[str, float | None] = {}
        self._networks: list[ipaddress.IPv4Network | ipaddress.IPv6Network] = []

    def __contains__(self, host: str) -> bool:
        host = _without_scope(host)
        return host in self._unlisted_since or any(ipaddress.ip_address(host) in each for each in self._networks)

    def update(self, addresses: AdmittedAddresses, now: float) -> None:
        """Records the agent's current list of addresses."""
        unlisted = {host: now if since is None else since for host, since in self._unlisted_since.items()}
        recent = {host: since for host, since in unlisted.items() if now < since + _UNLISTED_SECONDS}
        self._unlisted_since = {**recent, **dict.fromkeys(map(_without_scope, addresses.hosts))}
        self._networks = [ipaddress.ip_network(network) for network in addresses.networks]


def _without_scope(host: str) -> str:
    """Removes the interface from a link-local IPv6 address such as `fe80::1%eth0`."""
    return host.partition("%")[0]

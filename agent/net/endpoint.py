"""Binds the gossip sockets, chooses the address to advertise, and follows changes of the machine's address.

A machine may have no address yet when the agent starts, because DHCP is slow or a cable is unplugged. The agent then
serves its local users without gossip, and `AddressWatcher.wait_until_bound` binds as soon as there is an address. After
that, `AddressWatcher.run` follows each change of address. Only `daemon/parts` uses this module.
"""

import contextlib
import socket
from collections.abc import Iterable, Sequence

import attrs
import trio

from ...gossip.values.address import address_text
from ...gossip.values.member import Address
from ..config.addresses import GOSSIP_PORT
from ..config.settings import GossipConfig
from ..errors import NoRoute, ShoalError, TryAgain
from ..log import Log
from .address_choice import ChosenHost, address_with_port, choose_local_host
from .advertise import can_own_address_change, choose_advertised_address
from .driver import GossipDriver
from .seeds import resolve_each_seed, resolve_seeds
from .udp import UdpSocket, bind_udp_and_tcp, ipv6_scope_id_of

log: Log = Log("shoal.agent")

# Interval between checks whether this machine's IP address has changed, as after a new DHCP lease. It is about the time
# that other nodes need to suspect an unreachable node.
CHECK_SECONDS = 5.0
# Interval between attempts to bind while the machine has no address. The rest of the agent is already running, so
# gossip starts at most this long after an address appears.
RETRY_SECONDS = 2.0

# Placeholder for this node's address until the machine has one. It is never sent, because gossip has not started.
NO_ADDRESS: Address = ("0.0.0.0", 0)  # noqa: S104 - nothing is bound to it


@attrs.frozen
class GossipEndpoint:
    """The bound gossip sockets, and the address that this node advertises.

    `choice` is the bound host, and `address` is the advertised address. `why` explains to the user how the advertised
    address was chosen. It is empty if the address is simply the configured or the bound address.
    """

    udp: UdpSocket
    tcp: socket.socket
    choice: ChosenHost
    address: Address
    why: str

    def close(self) -> None:
        self.udp.close()
        self.tcp.close()


def open_endpoint(gossip: GossipConfig, known_peers: Iterable[Address] = ()) -> GossipEndpoint:
    """Binds the gossip sockets, and chooses the address to advertise to other nodes.

    `known_peers` matters only if the sockets are bound to all addresses. As a last resort, the node then advertises the
    local address from which it reaches one of these peers.

    Raises:
        AddressInUse: another process uses the port.
        AddressUnusable: this machine does not have the address now, or may not bind it.
        BadConfiguration: the advertised address is a broadcast address.
    """
    bind_host = choose_local_host(gossip.bind)
    udp, tcp = bind_udp_and_tcp(*address_with_port(bind_host, gossip.bind, GOSSIP_PORT))
    try:
        advertised, reason = choose_advertised_address(gossip.advertise, udp.address, gossip.seeds, known_peers)
        return GossipEndpoint(udp, tcp, bind_host, advertised, reason)
    except BaseException:
        udp.close()
        tcp.close()
        raise


class AddressWatcher:
    """Watches this machine's address. After a change, rebinds the sockets if needed and advertises the new address.

    `no_address_reason` is the error that keeps the gossip sockets from being bound. It is empty once they are bound.
    """

    def __init__(
        self,
        gossip: GossipConfig,
        driver: GossipDriver,
        endpoint: GossipEndpoint | ShoalError,
        known_peers: Iterable[Address] = (),
    ) -> None:
        """Starts from the result of the first attempt to bind.

        `endpoint` is the bound sockets that `open_endpoint` returned, or the error that it raised. That call must have
        used the same `known_peers`.
        """
        self._gossip = gossip
        self._driver = driver
        self._stored_peers = tuple(known_peers)
        self._route_targets = self._stored_peers
        """Addresses of peers and seeds. A node bound to all addresses may advertise the one that routes to them."""
        self._logged_error = ""
        self.no_address_reason: str = ""
        if isinstance(endpoint, ShoalError):
            self.no_address_reason = endpoint.message
            self._bound_host = ChosenHost("")
            self._address = NO_ADDRESS
            self._advertise_reason = ""
        else:
            self._bound_host = endpoint.choice
            self._address = endpoint.address
            self._advertise_reason = endpoint.why

    @property
    def address_choice_reason(self) -> str:
        """A phrase that explains how this node's current address was chosen, which `shoal status` shows."""
        return self._advertise_reason or self._bound_host.why

    def apply_settings_if_unbound(self, gossip: GossipConfig) -> GossipConfig:
        """Lets a configuration reload correct `bind` and `advertise` while the gossip sockets are still unbound.

        Returns the gossip settings that are in effect afterwards.

        If the reload also changes any other gossip setting, nothing is applied. For example, a public address may come
        with a new encryption key, but keys are read only at startup.
        """
        corrected = attrs.evolve(self._gossip, bind=gossip.bind, advertise=gossip.advertise)
        if self.no_address_reason and corrected == gossip:
            self._gossip = corrected
        return self._gossip

    async def start_join(self, seeds: Sequence[Address]) -> list[set[str]]:
        """Starts joining the cluster through `seeds`. Returns a set of address strings for each seed that resolves.

        Raises:
            TryAgain: this node has no address yet.
        """
        if reason := self.no_address_reason:
            raise TryAgain(f"this node cannot join yet: {reason}", hint="set gossip.bind, or connect the network")
        resolved, _ = await resolve_each_seed(seeds)
        self._driver.join(seeds)
        return [set(map(address_text, resolved[seed])) for seed in seeds if seed in resolved]

    @trio.lowlevel.enable_ki_protection
    async def wait_until_bound(self) -> None:
        """Retries binding the gossip sockets until that succeeds. Logs a warning whenever the error changes."""
        while self.no_address_reason:
            if self.no_address_reason != self._logged_error:
                self._logged_error = self.no_address_reason
                log.warning(
                    "agent.waiting",
                    error=self.no_address_reason,
                    hint="gossip starts by itself once this problem is fixed",
                )
            await trio.sleep(RETRY_SECONDS)
            try:
                endpoint = open_endpoint(self._gossip, self._route_targets)
            except NoRoute as error:
                self.no_address_reason = error.message
                # The agent could not tell which local address to advertise. The route to a seed may decide that, so
                # resolve the seeds' host names for the next attempt.
                seed_addresses, _failures = await resolve_seeds(self._gossip.seeds)
                self._route_targets = (*seed_addresses, *self._stored_peers)
            except ShoalError as error:
                self.no_address_reason = error.message
            else:
                self._switch_to_bound_endpoint(endpoint)
        self._logged_error = ""

    def _switch_to_bound_endpoint(self, endpoint: GossipEndpoint) -> None:
        self._driver.replace_sockets(endpoint.udp, endpoint.tcp)
        self._bound_host = endpoint.choice
        self._advertise_reason = endpoint.why
        self.no_address_reason = ""
        self._address = endpoint.address
        self._driver.announce_new_address(endpoint.address)
        log.info("agent.bound", address=address_text(endpoint.address), why=self.address_choice_reason)

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Periodically checks whether the machine's address has changed, and switches gossip to the new address.

        Keeps the old address while no usable address is found.

        Returns at once if the settings allow only one address. A fixed link-local IPv6 address is still watched,
        because the sockets must be rebound if its interface is re-created.
        """
        while can_own_address_change(self._gossip.advertise, self._gossip.bind) or "%" in self._bound_host.host:
            await trio.sleep(CHECK_SECONDS)
            try:
                self._follow_address_change()
            except ShoalError as error:
                self._log_error_once(error)
            else:
                self._logged_error = ""

    def _follow_address_change(self) -> None:
        self._rebind_if_host_changed(choose_local_host(self._gossip.bind))
        address, self._advertise_reason = choose_advertised_address(
            self._gossip.advertise, self._driver.bound_address, self._gossip.seeds, self._route_targets
        )
        if address != self._address:
            self._announce_new_address(address)

    def _rebind_if_host_changed(self, choice: ChosenHost) -> None:
        """Rebinds the sockets on the same port if `choice` differs from the bound host, as after a new DHCP lease.

        Also rebinds an unchanged link-local address if its interface was re-created. The interface then has a new
        index, so the old sockets cannot reach any node.
        """
        if choice.host != self._bound_host.host or self._has_interface_index_changed(choice.host):
            self._driver.replace_sockets(*bind_udp_and_tcp(choice.host, self._driver.bound_address[1]))
            log.info("agent.bound_again", host=choice.host, why=choice.why)
        self._bound_host = choice

    def _has_interface_index_changed(self, host: str) -> bool:
        """Returns True if `host` is link-local and its interface index has changed since the sockets were bound."""
        # The lookup raises OSError if the interface does not exist at the moment. Treat that as no change.
        with contextlib.suppress(OSError):
            return "%" in host and ipv6_scope_id_of(host) != self._driver.ipv6_scope_id
        return False

    def _announce_new_address(self, address: Address) -> None:
        log.info(
            "agent.moved",
            before=address_text(self._address),
            after=address_text(address),
            why=self.address_choice_reason,
        )
        self._address = address
        self._driver.announce_new_address(address)

    def _log_error_once(self, error: ShoalError) -> None:
        """Logs a warning about an unusable local address, unless the same warning was just logged.

        A missing route (NoRoute) is not logged, because routes often come back soon.
        """
        if not isinstance(error, NoRoute) and error.message != self._logged_error:
            hint = error.hint or "the agent continues by itself once this problem is fixed"
            log.warning("agent.no_address", error=error.message, hint=hint)
            self._logged_error = error.message

"""The endpoint of gossip: the bound sockets, and the advertised address. Only `daemon/parts` uses it.

A machine may have no address yet when the agent starts: DHCP is late, or a cable is unplugged. Then the agent serves
its local users without gossip, and `AddressWatch.wait` binds as soon as there is an address. Later, `run` follows each
change.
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
from .address_choice import Choice, choose, with_port
from .advertise import advertised, can_change
from .driver import Driver
from .seeds import resolve_each, resolve_seeds
from .udp import UdpSocket, bind_pair, zone_of

log: Log = Log("shoal.agent")

# Seconds between two checks for a changed address, such as a new DHCP lease. Other nodes need about as long to suspect
# this node.
CHECK_SECONDS = 5.0
# Seconds between two tries to bind while there is no address. Everything else is ready by then, so gossip starts at
# most this long after the address appears.
RETRY_SECONDS = 2.0

# The address of a node that has none yet. It is never sent, because gossip has not started.
NOWHERE: Address = ("0.0.0.0", 0)  # noqa: S104 - nothing is bound to it


@attrs.frozen
class Endpoint:
    """The bound and the advertised address of gossip, each with its reason ("" if it is configured)."""

    udp: UdpSocket
    tcp: socket.socket
    choice: Choice
    address: Address
    why: str

    def close(self) -> None:
        self.udp.close()
        self.tcp.close()


def open_endpoint(gossip: GossipConfig, known: Iterable[Address] = ()) -> Endpoint:
    """Binds the gossip sockets, and finds the address to advertise. `known`: addresses of peers, see `advertised`.

    Raises:
        AddressInUse: another process uses the port.
        AddressUnusable: this machine does not have the address now, or may not bind it.
        BadConfiguration: the advertised address is a broadcast address.
    """
    choice = choose(gossip.bind)
    udp, tcp = bind_pair(*with_port(choice, gossip.bind, GOSSIP_PORT))
    try:
        return Endpoint(udp, tcp, choice, *advertised(gossip.advertise, udp.address, gossip.seeds, known))
    except BaseException:
        udp.close()
        tcp.close()
        raise


class AddressWatch:
    """Watches this machine's address. After a change, rebinds the sockets if needed and advertises the new address.

    `missing`: why there is no address yet; "" once gossip is bound.
    """

    def __init__(
        self, gossip: GossipConfig, driver: Driver, endpoint: Endpoint | ShoalError, known: Iterable[Address] = ()
    ) -> None:
        """`endpoint`: the result of `open_endpoint` at the start, with the same `known`."""
        self._gossip = gossip
        self._driver = driver
        self._remembered = tuple(known)
        self._known = self._remembered
        self._logged_error = ""
        self.missing: str = ""
        if isinstance(endpoint, ShoalError):
            self.missing = endpoint.message
            self._choice, self._address, self._why = Choice(""), NOWHERE, ""
        else:
            self._choice, self._address, self._why = endpoint.choice, endpoint.address, endpoint.why

    @property
    def why(self) -> str:
        """The reason for the current address, for `shoal status`."""
        return self._why or self._choice.why

    def correct(self, gossip: GossipConfig) -> GossipConfig:
        """Applies new `bind` and `advertise` settings while gossip has no address. Returns the settings in use.

        Applies nothing if another gossip setting changed too. For example, the new address may need a key, and keys are
        read only at the start.
        """
        corrected = attrs.evolve(self._gossip, bind=gossip.bind, advertise=gossip.advertise)
        if self.missing and corrected == gossip:
            self._gossip = corrected
        return self._gossip

    async def join(self, seeds: Sequence[Address]) -> list[set[str]]:
        """Starts a join from the current address. Returns the addresses of each seed that resolves, as text.

        Raises:
            TryAgain: this node has no address yet.
        """
        if why := self.missing:
            raise TryAgain(f"this node cannot join yet: {why}", hint="set gossip.bind, or connect the network")
        resolved, _ = await resolve_each(seeds)
        self._driver.join(seeds)
        return [set(map(address_text, resolved[seed])) for seed in seeds if seed in resolved]

    @trio.lowlevel.enable_ki_protection
    async def wait(self) -> None:
        """Retries until the gossip sockets are bound. Logs each new reason for a failure."""
        while self.missing:
            if self.missing != self._logged_error:
                self._logged_error = self.missing
                log.warning(
                    "agent.waiting", error=self.missing, hint="gossip starts by itself once this problem is fixed"
                )
            await trio.sleep(RETRY_SECONDS)
            try:
                endpoint = open_endpoint(self._gossip, self._known)
            except NoRoute as error:
                self.missing = error.message
                # Seeds given by name can also select a route, once resolved.
                self._known = (*(await resolve_seeds(self._gossip.seeds))[0], *self._remembered)
            except ShoalError as error:
                self.missing = error.message
            else:
                self._driver.bind(endpoint.udp, endpoint.tcp)
                self._choice, self._why, self.missing = endpoint.choice, endpoint.why, ""
                self._address = endpoint.address
                self._driver.move(endpoint.address)
                log.info("agent.bound", address=address_text(endpoint.address), why=self.why)
        self._logged_error = ""

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        """Checks for a changed address every `CHECK_SECONDS`. Keeps the old address while no usable one is found."""
        while can_change(self._gossip.advertise, self._gossip.bind) or "%" in self._choice.host:
            await trio.sleep(CHECK_SECONDS)
            try:
                self._follow()
            except ShoalError as error:
                self._log_once(error)
            else:
                self._logged_error = ""

    def _follow(self) -> None:
        self._bind_again(choose(self._gossip.bind))
        address, self._why = advertised(self._gossip.advertise, self._driver.bound, self._gossip.seeds, self._known)
        if address != self._address:
            self._move(address)

    def _bind_again(self, choice: Choice) -> None:
        """Binds the address that the rule selects now, for example after a new DHCP lease, on the same port.

        Also binds a link-local address again after its interface was re-created. The interface then has another index,
        and the old sockets reach no node.
        """
        if choice.host != self._choice.host or self._is_stale(choice.host):
            self._driver.bind(*bind_pair(choice.host, self._driver.bound[1]))
            log.info("agent.bound_again", host=choice.host, why=choice.why)
        self._choice = choice

    def _is_stale(self, host: str) -> bool:
        """Returns True if `host` is link-local and its interface index has changed since the sockets were bound."""
        with contextlib.suppress(OSError):  # there is no such interface now
            return "%" in host and zone_of(host) != self._driver.zone
        return False

    def _move(self, address: Address) -> None:
        log.info("agent.moved", before=address_text(self._address), after=address_text(address), why=self.why)
        self._address = address
        self._driver.move(address)

    def _log_once(self, error: ShoalError) -> None:
        """Logs once that no address matches the rule. A missing route is not logged, because it often ends soon."""
        if not isinstance(error, NoRoute) and error.message != self._logged_error:
            hint = error.hint or "the agent continues by itself once this problem is fixed"
            log.warning("agent.no_address", error=error.message, hint=hint)
            self._logged_error = error.message

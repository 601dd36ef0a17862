"""Resolves seeds: addresses, names, SRV records and files. Each try resolves them again."""

import functools
import socket
from collections.abc import Iterable, Sequence
from typing import Any

import trio

from ...gossip.values.member import Address
from ..config.seed_sources import FileSeed, Seed, SrvSeed, seed_text
from . import srv
from .seed_file import read_seeds
from .udp import canonical

# Limit in seconds of a lookup, so that a silent resolver does not delay other seeds.
LOOKUP_SECONDS = 5.0


class _Failed(Exception):
    """This seed has no address now. The message says why."""


def check_seeds(seeds: Iterable[Seed]) -> None:
    """Raises BadConfiguration when a seed needs a library that is not installed."""
    for seed in seeds:
        if isinstance(seed, SrvSeed):
            srv.check_library(seed.name)


async def resolve_seeds(seeds: Iterable[Seed]) -> tuple[list[Address], dict[str, str]]:
    """Returns the IPv4 and IPv6 addresses of all seeds, and an error message for each seed that failed."""
    found, failures = await resolve_each(seeds)
    return list(dict.fromkeys(address for addresses in found.values() for address in addresses)), failures


async def resolve_each(seeds: Iterable[Seed]) -> tuple[dict[Seed, tuple[Address, ...]], dict[str, str]]:
    """Resolves the seeds concurrently. Returns the addresses by seed, and the error messages by the seed's text."""
    found: dict[Seed, tuple[Address, ...]] = {}
    failures: dict[str, str] = {}

    @trio.lowlevel.enable_ki_protection
    async def look_up(seed: Seed) -> None:
        try:
            with trio.fail_after(LOOKUP_SECONDS):
                addresses = await _addresses(seed, failures)
        except _Failed as error:
            failures[seed_text(seed)] = str(error)
        except trio.TooSlowError:
            failures[seed_text(seed)] = f"the resolver did not answer within {LOOKUP_SECONDS:.0f} s"
        else:
            found[seed] = addresses

    async with trio.open_nursery() as nursery:
        for seed in seeds:
            nursery.start_soon(look_up, seed)
    return found, failures


async def _addresses(seed: Seed, failures: dict[str, str]) -> tuple[Address, ...]:
    """Returns the addresses of one seed.

    Invalid entries of a file or record are added to `failures`. Raises _Failed.
    """
    match seed:
        case SrvSeed(name):
            look = functools.partial(srv.targets, name, LOOKUP_SECONDS)
            try:
                return await _of_names(await trio.to_thread.run_sync(look, abandon_on_cancel=True), failures)
            except srv.NoRecord as error:
                raise _Failed(str(error)) from None
        case FileSeed(path):
            named, refused = await trio.to_thread.run_sync(read_seeds, path, abandon_on_cancel=True)
            failures.update(refused)
            return await _of_names(named, failures)
        case _:
            return await _of_name(seed)


async def _of_names(names: Sequence[Address], failures: dict[str, str]) -> tuple[Address, ...]:
    found: list[Address] = []

    @trio.lowlevel.enable_ki_protection
    async def look_up(name: Address) -> None:
        try:
            found.extend(await _of_name(name))
        except _Failed as error:
            failures[seed_text(name)] = str(error)

    async with trio.open_nursery() as nursery:
        for name in names:
            nursery.start_soon(look_up, name)
    return tuple(dict.fromkeys(found))


async def _of_name(name: Address) -> tuple[Address, ...]:
    """Returns all addresses of a name. Raises _Failed."""
    try:
        infos: list[Any] = await trio.socket.getaddrinfo(*name, type=socket.SOCK_DGRAM)
    except UnicodeError as error:
        raise _Failed(str(error)) from None
    except OSError as error:
        raise _Failed(error.strerror or str(error)) from None
    return tuple(canonical(info[4]) for info in infos)

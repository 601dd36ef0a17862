"""Resolves seeds: addresses, names, SRV records and files. Each try resolves them again."""

import socket
from collections.abc import Iterable
from typing import Any

import trio

from ...gossip.values.member import Address
from ..config.seed_sources import FileSeed, Seed, SrvSeed, seed_text
from . import srv
from .seed_file import read_seeds
from .udp import canonical

# Limit in seconds of a lookup, so that a silent resolver does not delay other seeds.
LOOKUP_SECONDS = 5.0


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
                addresses = await _entries(seed, failures)
        except (OSError, UnicodeError, srv.NoRecord) as error:
            failures[seed_text(seed)] = getattr(error, "strerror", None) or str(error)
        except trio.TooSlowError:
            failures[seed_text(seed)] = f"the resolver did not answer within {LOOKUP_SECONDS:.0f} s"
        else:
            if not isinstance(seed, tuple):
                # Each name in a file or record has its own deadline, so one that hangs does not cost the others.
                addresses, unresolved = await resolve_seeds(addresses)
                failures.update(unresolved)
            found[seed] = tuple(addresses)

    async with trio.open_nursery() as nursery:
        for seed in seeds:
            nursery.start_soon(look_up, seed)
    return found, failures


async def _entries(seed: Seed, failures: dict[str, str]) -> list[Address]:
    """Returns the addresses of a name, or the names in a record or file. Adds a file's invalid lines to `failures`."""
    match seed:
        case SrvSeed(name):
            return await trio.to_thread.run_sync(srv.targets, name, LOOKUP_SECONDS, abandon_on_cancel=True)
        case FileSeed(path):
            named, refused = await trio.to_thread.run_sync(read_seeds, path, abandon_on_cancel=True)
            failures.update(refused)
            return named
        case _:
            infos: list[Any] = await trio.socket.getaddrinfo(*seed, type=socket.SOCK_DGRAM)
            return [canonical(info[4]) for info in infos]

"""Parses seeds: addresses and names, SRV records, and files with a list of seeds.

The settings use it; `net/seeds` resolves the results.
"""

from __future__ import annotations

import re
from typing import Any

import attrs

from ...gossip.values.address import address_text
from ...gossip.values.member import Address
from ..protocol.secret_texts import MASK
from .addresses import InvalidAddress, TokenGivenAsAddress, parse_seed_address

_SRV, _FILE = "srv:", "file:"
# RFC 2782: _service._protocol.name. A label has at most 63 characters, and here only those of host names and `_`.
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_SERVICE = re.compile(rf"_{_LABEL}\._(udp|tcp)(\.{_LABEL})+\.?", re.IGNORECASE)
_NAME_CHARACTERS = 253


@attrs.frozen
class SrvSeed:
    """A seed that names an SRV record (RFC 2782). The record is looked up again at every join attempt."""

    name: str

    def __str__(self) -> str:
        return _SRV + self.name


@attrs.frozen
class FileSeed:
    """A seed that names a file with one address per line. The file is read again at every join attempt."""

    path: str

    def __str__(self) -> str:
        return _FILE + self.path


@attrs.frozen
class TokenSeed:
    """Stands for a join token that was given as a seed, without holding the secret.

    The agent starts, as with any seed that does not resolve, and says how to join with a token.
    """

    def __str__(self) -> str:
        return MASK


Seed = Address | SrvSeed | FileSeed | TokenSeed


def parse_seed(value: Any) -> Seed:
    """Parses one entry of `gossip.seeds`.

    Raises:
        InvalidAddress: the entry is invalid; the message says what was expected.
    """
    if isinstance(value, str):
        if value.startswith(_SRV):
            return SrvSeed(_check_srv_name(value.removeprefix(_SRV)))
        if value.startswith(_FILE):
            return FileSeed(_check_seed_file_path(value.removeprefix(_FILE)))
        if _SERVICE.fullmatch(value):
            raise InvalidAddress(f"expected srv: before the name of an SRV record: srv:{value}")
        if value.startswith("/"):
            raise InvalidAddress(f"expected file: before the path of a file of seeds: file:{value}")
    try:
        return parse_seed_address(value)
    except TokenGivenAsAddress:
        return TokenSeed()


def format_seed(seed: Seed) -> str:
    return address_text(seed) if isinstance(seed, tuple) else str(seed)


def _check_srv_name(name: str) -> str:
    if len(name) <= _NAME_CHARACTERS and _SERVICE.fullmatch(name):
        return name
    raise InvalidAddress(f"expected the name of an SRV record such as srv:_shoal._udp.example.com, got {_SRV + name!r}")


def _check_seed_file_path(path: str) -> str:
    if path.startswith("/") and "\0" not in path:
        return path
    raise InvalidAddress(f"expected an absolute path such as file:/etc/shoal/seeds, got {_FILE + path!r}")

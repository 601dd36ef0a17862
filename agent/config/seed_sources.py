"""Parses the entries of `gossip.seeds`. A seed is an address through which a node joins the cluster.

An entry is an IP address or a host name, an SRV record (`srv:NAME`), or a file that lists seeds (`file:PATH`).
`net/seeds` resolves the parsed entries to addresses.
"""

from __future__ import annotations

import re
from typing import Any

import attrs

from ...gossip.values.address import address_text
from ...gossip.values.member import Address
from ..protocol.secret_texts import MASK
from .addresses import InvalidAddress, TokenGivenAsAddress, parse_seed_address

_SRV_PREFIX, _FILE_PREFIX = "srv:", "file:"
# Matches one dot-separated label of an SRV name (`_service._protocol.name`, RFC 2782): up to 63 letters, digits,
# hyphens and underscores.
_DNS_LABEL_PATTERN = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
_SRV_NAME_PATTERN = re.compile(rf"_{_DNS_LABEL_PATTERN}\._(udp|tcp)(\.{_DNS_LABEL_PATTERN})+\.?", re.IGNORECASE)
_MAX_DNS_NAME_CHARACTERS = 253


@attrs.frozen
class SrvSeed:
    """A seed that names an SRV record (RFC 2782). The record is looked up again at every join attempt."""

    name: str

    def __str__(self) -> str:
        return _SRV_PREFIX + self.name


@attrs.frozen
class FileSeed:
    """A seed that names a file with one address per line. The file is read again at every join attempt."""

    path: str

    def __str__(self) -> str:
        return _FILE_PREFIX + self.path


@attrs.frozen
class TokenSeed:
    """Placeholder for a secret join token that a user put into `gossip.seeds` by mistake. It does not store the token.

    The agent still starts, as with any seed that does not resolve, and warns with instructions for joining by token.
    """

    def __str__(self) -> str:
        return MASK


Seed = Address | SrvSeed | FileSeed | TokenSeed


def parse_seed(value: Any) -> Seed:
    """Parses one entry of `gossip.seeds`: `srv:NAME`, `file:PATH`, or a host with an optional port.

    A secret join token that was given by mistake is returned as a `TokenSeed`, a placeholder that omits the secret.

    Raises:
        InvalidAddress: the entry is invalid. The message says what was expected.
    """
    if isinstance(value, str):
        if value.startswith(_SRV_PREFIX):
            return SrvSeed(_validate_srv_record_name(value.removeprefix(_SRV_PREFIX)))
        if value.startswith(_FILE_PREFIX):
            return FileSeed(_validate_seed_file_path(value.removeprefix(_FILE_PREFIX)))
        if _SRV_NAME_PATTERN.fullmatch(value):
            raise InvalidAddress(f"expected srv: before the name of an SRV record: srv:{value}")
        if value.startswith("/"):
            raise InvalidAddress(f"expected file: before the path of a file of seeds: file:{value}")
    try:
        return parse_seed_address(value)
    except TokenGivenAsAddress:
        return TokenSeed()


def format_seed(seed: Seed) -> str:
    return address_text(seed) if isinstance(seed, tuple) else str(seed)


def _validate_srv_record_name(name: str) -> str:
    if len(name) <= _MAX_DNS_NAME_CHARACTERS and _SRV_NAME_PATTERN.fullmatch(name):
        return name
    raise InvalidAddress(
        f"expected the name of an SRV record such as srv:_shoal._udp.example.com, got {_SRV_PREFIX + name!r}"
    )


def _validate_seed_file_path(path: str) -> str:
    if path.startswith("/") and "\0" not in path:
        return path
    raise InvalidAddress(f"expected an absolute path such as file:/etc/shoal/seeds, got {_FILE_PREFIX + path!r}")

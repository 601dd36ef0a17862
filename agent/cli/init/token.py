"""The token with which a machine joins: key or voucher, cluster name and seeds in one word, with a checksum.

It has only letters, digits and an underscore, so that no shell needs quotes and a double click selects all of it. The
token is a secret, so no message may repeat it.
"""

from __future__ import annotations

import base64
import hashlib
import itertools
import re

import attrs

from ....gossip.values.address import address_text
from ....gossip.values.member import Address
from ....gossip.wire.keyring import KEY_BYTES
from ...config.addresses import parse_seed_address
from ...errors import UsageError
from ...net.voucher import VOUCHER_BYTES, InvitationVoucher
from ...protocol.secret_texts import TOKEN_PREFIX, contains_token

PREFIX = "shoal1_"
_EXPIRING_PREFIX = "shoal2_"
PREFIXES: str = f"{PREFIX} or {_EXPIRING_PREFIX}"
_CHECKSUM_BYTES = 4
# Limit of the lines into which a mail program or terminal may have broken a token.
_PIECES = 32
_ANY_VERSION = re.compile(TOKEN_PREFIX)
_TOKEN = re.compile(rf"({PREFIX}|{_EXPIRING_PREFIX})([a-z2-7\s]*)")
_AGAIN = "run shoal invite on a node of the cluster, and copy the whole command that it prints"


@attrs.frozen(kw_only=True)
class Invitation:
    """Everything that a machine needs to join a cluster."""

    key: bytes | InvitationVoucher = attrs.field(repr=False)
    """The cluster key, or a voucher for which the first seed hands out the key."""
    cluster: str
    seeds: tuple[Address, ...]

    @property
    def token(self) -> str:
        body = bytes(self.key) + "\n".join((self.cluster, *map(address_text, self.seeds))).encode()
        if isinstance(self.key, InvitationVoucher):
            return _encoded(_EXPIRING_PREFIX, body)
        return _encoded(PREFIX, body)


def looks_like_token(text: str) -> bool:
    return _ANY_VERSION.search(text.lower()) is not None


def read_token(text: str, where: str) -> Invitation:
    """Finds the token in a text, such as the whole output of `shoal invite`. `where`: the text's source, for errors.

    Raises:
        UsageError: there is no token, or it is damaged.
    """
    found = _TOKEN.search(text.lower())
    if found is None:
        if looks_like_token(text):
            raise UsageError(f"the token in {where} is of a later version of shoal", hint="update shoal here")
        raise UsageError(f"{where} holds no token; a token begins with {PREFIXES}", hint=_AGAIN)
    for letters in itertools.accumulate(found[2].split()[:_PIECES]):
        if (invitation := _decoded(found[1], letters)) is not None:
            return invitation
    raise UsageError(f"the token in {where} is incomplete or mistyped: its checksum does not match", hint=_AGAIN)


def _decoded(prefix: str, letters: str) -> Invitation | None:
    key_end = VOUCHER_BYTES if prefix == _EXPIRING_PREFIX else KEY_BYTES
    try:
        body = base64.b32decode(letters + "=" * (-len(letters) % 8), casefold=True)[:-_CHECKSUM_BYTES]
        cluster, *addresses = body[key_end:].decode().split("\n")
        # Before 0.17, a token that was pasted into `gossip.seeds` passed as a host name, and went into invitations.
        seeds = tuple(parse_seed_address(address) for address in addresses if not contains_token(address))
    except ValueError:
        return None
    # Comparing the whole text also finds a typo in the last letter, some bits of which are not decoded.
    if not seeds or _encoded(prefix, body) != prefix + letters:
        return None
    key = body[:key_end]
    if prefix == _EXPIRING_PREFIX:
        key = InvitationVoucher.from_bytes(key)
    return Invitation(key=key, cluster=cluster, seeds=seeds)


def _encoded(prefix: str, body: bytes) -> str:
    checksum = _checksum(body)
    if prefix == _EXPIRING_PREFIX:
        # This checksum covers the prefix, so that a typo cannot turn one kind of token into the other.
        checksum = _checksum(prefix.encode() + body)
    return prefix + base64.b32encode(body + checksum).decode().rstrip("=").lower()


def _checksum(body: bytes) -> bytes:
    return hashlib.blake2b(body, digest_size=_CHECKSUM_BYTES).digest()

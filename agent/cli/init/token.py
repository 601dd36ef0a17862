"""Encodes and decodes the join token, which `shoal invite` prints and `shoal init --join` reads.

A token is a prefix followed by base32 text that holds the cluster key, the cluster's name, seed addresses and a
checksum. An expiring token holds a voucher instead of the key: a secret that the new machine exchanges for the key at
the inviting node.

A token consists only of letters, digits and an underscore, so that no shell needs quotes and a double click selects all
of it. The token is a secret, so error messages must never quote it.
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
from ...protocol.secret_texts import TOKEN_PREFIX, contains_join_token

PREFIX = "shoal1_"
_EXPIRING_PREFIX = "shoal2_"
PREFIXES: str = f"{PREFIX} or {_EXPIRING_PREFIX}"
_CHECKSUM_BYTES = 4
# Maximum number of pieces that are joined again if a mail program or terminal has wrapped a join token over several
# lines.
_MAX_TOKEN_PIECES = 32
_ANY_VERSION_PREFIX = re.compile(TOKEN_PREFIX)
_TOKEN = re.compile(rf"({PREFIX}|{_EXPIRING_PREFIX})([a-z2-7\s]*)")
_INVITE_AGAIN_HINT = "run shoal invite on a node of the cluster, and copy the whole command that it prints"


@attrs.frozen(kw_only=True)
class Invitation:
    """Everything that a machine needs to join a cluster."""

    key: bytes | InvitationVoucher = attrs.field(repr=False)
    """The cluster key, or a voucher: an expiring secret that the first seed node exchanges for the cluster key."""
    cluster: str
    seeds: tuple[Address, ...]

    @property
    def token(self) -> str:
        """The invitation encoded as a join token, which `shoal init --join` accepts."""
        body = bytes(self.key) + "\n".join((self.cluster, *map(address_text, self.seeds))).encode()
        if isinstance(self.key, InvitationVoucher):
            return _encode_token(_EXPIRING_PREFIX, body)
        return _encode_token(PREFIX, body)


def looks_like_token(text: str) -> bool:
    return _ANY_VERSION_PREFIX.search(text.lower()) is not None


def read_token(text: str, source_name: str) -> Invitation:
    """Finds and decodes the join token in `text`, which may be the whole output of `shoal invite`.

    `source_name` names the source of the text in error messages.

    Raises:
        UsageError: there is no token, or the token is damaged or comes from a later release.
    """
    match = _TOKEN.search(text.lower())
    if match is None:
        if looks_like_token(text):
            raise UsageError(f"the token in {source_name} is of a later version of shoal", hint="update shoal here")
        raise UsageError(f"{source_name} holds no token; a token begins with {PREFIXES}", hint=_INVITE_AGAIN_HINT)
    prefix, following_text = match.groups()
    # The token may be wrapped over several lines and followed by other words. Join one more piece at a time, until the
    # checksum matches.
    for base32_text in itertools.accumulate(following_text.split()[:_MAX_TOKEN_PIECES]):
        if (invitation := _decode_token(prefix, base32_text)) is not None:
            return invitation
    raise UsageError(
        f"the token in {source_name} is incomplete or mistyped: its checksum does not match", hint=_INVITE_AGAIN_HINT
    )


def _decode_token(prefix: str, base32_text: str) -> Invitation | None:
    """Decodes a join token from its prefix and the text after the prefix. Returns None if the token is invalid."""
    secret_length = VOUCHER_BYTES if prefix == _EXPIRING_PREFIX else KEY_BYTES
    padding = "=" * (-len(base32_text) % 8)
    try:
        body = base64.b32decode(base32_text + padding, casefold=True)[:-_CHECKSUM_BYTES]
        cluster, *addresses = body[secret_length:].decode().split("\n")
        # Skip any seed that is itself a join token. Before shoal 0.17, a token pasted into `gossip.seeds` was accepted
        # as a host name, and was copied into new tokens.
        seeds = tuple(parse_seed_address(address) for address in addresses if not contains_join_token(address))
    except ValueError:
        return None
    # Verify the checksum by encoding the token again. This also detects a typo in the last letter, some of whose bits
    # base32 decoding ignores.
    if not seeds or _encode_token(prefix, body) != prefix + base32_text:
        return None
    key = body[:secret_length]
    if prefix == _EXPIRING_PREFIX:
        key = InvitationVoucher.from_bytes(key)
    return Invitation(key=key, cluster=cluster, seeds=seeds)


def _encode_token(prefix: str, body: bytes) -> str:
    """Returns the text of a join token: the prefix, followed by `body` and its checksum in lower-case base32."""
    checksum = _compute_checksum(body)
    if prefix == _EXPIRING_PREFIX:
        # Include the prefix in the checksum, so that a typo in the prefix cannot turn an expiring token into a
        # permanent token, or the reverse.
        checksum = _compute_checksum(prefix.encode() + body)
    return prefix + base64.b32encode(body + checksum).decode().rstrip("=").lower()


def _compute_checksum(body: bytes) -> bytes:
    return hashlib.blake2b(body, digest_size=_CHECKSUM_BYTES).digest()

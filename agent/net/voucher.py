"""Defines the voucher, the credential that an expiring join token holds in place of the cluster's encryption key.

A new machine exchanges the voucher for the key (see `invitations`).
"""

from __future__ import annotations

import struct

import attrs

SECRET_BYTES = 16
_VOUCHER_LAYOUT = struct.Struct(f"4s32s{SECRET_BYTES}s")
VOUCHER_BYTES: int = _VOUCHER_LAYOUT.size


@attrs.frozen(kw_only=True)
class InvitationVoucher:
    """The part of a join token with which a new machine fetches the cluster's encryption key from an agent.

    The machine recognises the agent by `fingerprint`, and proves with `secret` that it was invited.
    """

    key_id: str
    """The id of the cluster's encryption key. A machine that already has this key has joined the cluster before."""
    fingerprint: bytes
    """The SHA-256 of the inviting agent's certificate."""
    secret: bytes = attrs.field(repr=False)

    def __bytes__(self) -> bytes:
        return _VOUCHER_LAYOUT.pack(bytes.fromhex(self.key_id), self.fingerprint, self.secret)

    @classmethod
    def from_bytes(cls, data: bytes) -> InvitationVoucher:
        """Decodes a voucher from its binary form, which must be exactly `VOUCHER_BYTES` long."""
        key_id, fingerprint, secret = _VOUCHER_LAYOUT.unpack(data)
        return cls(key_id=key_id.hex(), fingerprint=fingerprint, secret=secret)

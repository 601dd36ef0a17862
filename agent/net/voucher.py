"""The voucher, which an expiring token holds in place of the cluster key. `invitations` exchanges it for the key."""

from __future__ import annotations

import struct

import attrs

SECRET_BYTES = 16
_LAYOUT = struct.Struct(f"4s32s{SECRET_BYTES}s")
VOUCHER_BYTES: int = _LAYOUT.size


@attrs.frozen(kw_only=True)
class InvitationVoucher:
    """The values with which a new machine and the inviting agent authenticate each other."""

    key_id: str
    """The id of the cluster key, by which a machine sees that it has joined already."""
    fingerprint: bytes
    """The SHA-256 of the inviting agent's certificate."""
    secret: bytes = attrs.field(repr=False)

    def __bytes__(self) -> bytes:
        return _LAYOUT.pack(bytes.fromhex(self.key_id), self.fingerprint, self.secret)

    @classmethod
    def from_bytes(cls, data: bytes) -> InvitationVoucher:
        """Reads a voucher from exactly `VOUCHER_BYTES` bytes."""
        key_id, fingerprint, secret = _LAYOUT.unpack(data)
        return cls(key_id=key_id.hex(), fingerprint=fingerprint, secret=secret)

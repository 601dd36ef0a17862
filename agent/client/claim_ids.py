"""The ids that shoal makes up for claims. Only these may be shortened: a user's id is often the start of another."""

import os

_DIGITS = 16


def new_id() -> str:
    while not is_made_up(claim_id := os.urandom(_DIGITS // 2).hex()):
        pass
    return claim_id


def is_made_up(claim_id: str) -> bool:
    """Returns True for an id of `new_id`. One of decimal digits alone is more likely a user's timestamp."""
    return len(claim_id) == _DIGITS and not claim_id.strip("0123456789abcdef") and not claim_id.isdecimal()

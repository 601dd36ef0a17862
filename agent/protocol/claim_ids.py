"""The ids that shoal generates for claims."""

import os

_ID_DIGITS = 16


def new_id() -> str:
    """Makes up an id for a claim. Only such ids may be shortened: a user's own is often the start of another."""
    while not is_made_up(claim_id := os.urandom(_ID_DIGITS // 2).hex()):
        pass
    return claim_id


def is_made_up(claim_id: str) -> bool:
    """Returns True for an id of `new_id`. One of decimal digits alone is more likely a user's timestamp."""
    return len(claim_id) == _ID_DIGITS and not claim_id.strip("0123456789abcdef") and not claim_id.isdecimal()

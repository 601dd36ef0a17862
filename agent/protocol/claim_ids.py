"""The ids that shoal generates for claims."""

import os

_ID_DIGITS = 16


def new_id() -> str:
    """Returns a random id for a claim, which `is_made_up` recognises as generated.

    The distinction matters because only generated ids may be abbreviated to a prefix. An id that a user chose is often
    a prefix of another id.
    """
    while not is_made_up(claim_id := os.urandom(_ID_DIGITS // 2).hex()):
        pass
    return claim_id


def is_made_up(claim_id: str) -> bool:
    """Returns True if the id looks like a result of `new_id`.

    An id with only decimal digits does not count, because it is more likely a timestamp that a user chose as an id.
    """
    return len(claim_id) == _ID_DIGITS and not claim_id.strip("0123456789abcdef") and not claim_id.isdecimal()

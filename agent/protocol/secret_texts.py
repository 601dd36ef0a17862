"""Recognises text in the form of a cluster key or a join token, so that logs and messages do not repeat it.

Users paste these secrets where an address, the id of a key or an option belongs. Only such input is masked. Labels,
commands and the output of jobs are the user's own data, in which a checksum can have the form of a key.
"""

import re

MASK = "(secret)"
TOKEN_AS_ADDRESS = "expected an address, got a join token; to join with a token, run shoal init --join TOKEN"  # noqa: S105 - a message
# The pattern of the beginning of a token, in any version of its format.
TOKEN_PREFIX = r"shoal[0-9]+_"  # noqa: S105 - a pattern

# The patterns are not compiled here, because that would delay the start of every command.
# A whole token has over 70 characters. 40 also match a token that was cut off, but no plausible host name.
_TOKEN = rf"(?i){TOKEN_PREFIX}[a-z0-9]{{40,}}"
# 32 bytes in base64.
_KEY = r"[A-Za-z0-9+/]{43}="


def contains_token(text: str) -> bool:
    return re.search(_TOKEN, text) is not None


def mask_secrets(text: str) -> str:
    """Returns the text with `MASK` in place of each token and key."""
    return re.sub(_KEY, MASK, re.sub(_TOKEN, MASK, text))

"""Recognises text that looks like a cluster key or a join token, so that logs and messages do not reveal it.

Users sometimes paste these secrets where an address, a key id or an option belongs. Only such input is masked. Labels,
commands and job output are not masked, because they are the user's own data, in which a checksum can look like a key.
"""

import re

MASK = "(secret)"
TOKEN_AS_ADDRESS = "expected an address, got a join token; to join with a token, run shoal init --join TOKEN"  # noqa: S105 - a message
# The regular expression for the prefix of a join token, in any version of the token format.
TOKEN_PREFIX = r"shoal[0-9]+_"  # noqa: S105 - a pattern

# Matches a join token. A whole token has over 70 characters; requiring only 40 also catches a truncated token, but no
# plausible host name. The patterns here are not precompiled, because that would slow the start of every command.
_TOKEN = rf"(?i){TOKEN_PREFIX}[a-z0-9]{{40,}}"
# Matches a cluster key, which is 32 bytes in base64.
_KEY = r"[A-Za-z0-9+/]{43}="


def contains_join_token(text: str) -> bool:
    return re.search(_TOKEN, text) is not None


def mask_secrets(text: str) -> str:
    """Returns the text with each join token and cluster key replaced by "(secret)"."""
    return re.sub(_KEY, MASK, re.sub(_TOKEN, MASK, text))

"""Recognises the turns of a conversation, so that each goes to the worker that has cached those before it.

A request continues an earlier one if it is longer, and begins with all messages of that one. A shared system prompt or
shared examples are never a whole request, so they draw nobody. Only digests are kept.

The body is searched, not parsed, because parsing a long conversation would double the proxy's work. A wrong guess costs
a worker's cache, and changes no answer.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Sequence

from .values import Upstream

# Limits of the search: the part of the body, the messages, and the bytes of each. They bound a request's CPU time.
_SEARCHED_BYTES, _MESSAGES, _BEGINNING_BYTES = 128 << 10, 16, 384
# Limit of the requests that are remembered; they take about 3 MiB. The caches of engines hold far fewer.
REMEMBERED = 16_384
_KEY = b'"content"'
# The text of a message, or of its first part, as far as the search goes. Quotes in a text are escaped, so no text
# looks like a key. The end of the JSON string is left out, because what follows it changes with the next turn.
_TEXT = re.compile(rb'"content"\s*:\s*(?:\[[^\]]{0,80}?"text"\s*:\s*)?"([^"\\]*(?:\\.[^"\\]*)*)')


def digests_of(name: str, body: bytes | bytearray) -> tuple[int, ...]:
    """Returns a digest of how the first message begins, one of the first two, and so on. None without a user's."""
    digests: list[int] = []
    digest, at = hash(name), body.find(_KEY, 0, _SEARCHED_BYTES)
    if at < 0 or body.find(b'"user"', 0, _SEARCHED_BYTES) < 0:
        return ()
    for _ in range(_MESSAGES):
        if text := _TEXT.match(body, at, at + _BEGINNING_BYTES):
            # Python's hash is salted for each process, so a digest tells nothing about a prompt.
            digest = hash((digest, bytes(text[1][: _BEGINNING_BYTES - 128])))
            digests.append(digest)
        if (at := body.find(_KEY, at + 1, _SEARCHED_BYTES)) < 0:
            break
    return tuple(digests)


class Conversations:
    """The worker and the size of the latest requests that were answered."""

    def __init__(self) -> None:
        self._answered: OrderedDict[int, tuple[Upstream, int]] = OrderedDict()

    def remember(self, digests: Sequence[int], size: int, worker: Upstream) -> None:
        if digests:
            self._answered[digests[-1]] = worker, size
            self._answered.move_to_end(digests[-1])
            if len(self._answered) > REMEMBERED:
                self._answered.popitem(last=False)

    def seen_bytes(self, digests: Sequence[int], size: int) -> dict[Upstream, int]:
        """Returns how much of a request each worker has had in the last turn that it answered."""
        earlier = filter(None, map(self._answered.get, digests))
        return {worker: seen for worker, seen in earlier if seen < size}

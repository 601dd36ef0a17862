"""The forms of an answer: a plain map, a map in parts, or one that is computed in a thread.

Nothing here needs an event loop, so other programs can use it too.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol, TypeVar

import attrs

Answer = dict[str, Any]
Result = TypeVar("Result")


class RowWriter(Protocol):
    """Turns the items of a long list into maps: plain ones for HTTP, packed ones for the socket."""

    def as_map(self, item: Any, /) -> Answer: ...
    def packed(self, item: Any, /) -> bytes: ...


class Part(NamedTuple):
    """One reply of an answer in pages: the fields of `head`, and the items as the list `name`.

    All parts but the last say that `more` follow.
    """

    head: Answer
    name: str
    items: Sequence[Any]
    writer: RowWriter
    more: bool

    def as_map(self) -> Answer:
        return {**self.head, self.name: [self.writer.as_map(item) for item in self.items]}


@attrs.frozen
class Pages:
    """An answer in parts. Each is sent as one reply, and the client joins their lists.

    Between two parts the loop serves others, so an answer with ten thousand nodes does not delay gossip. All parts come
    from one view.
    """

    parts: Iterator[Part]


# Limit of nodes for a query that checks each node, instead of using the index. Above it, the query runs in a thread.
AT_ONCE_EACH = 1000
# Limit of records that are examined for warnings. Each takes a few microseconds in the event loop.
REVIEWED = 2000
# Limit of the seed of a placement. Seeds are also sent in JSON, which represents integers exactly only up to 53 bits.
SEED_BITS = 53


@attrs.frozen
class Later:
    """An answer that would block the event loop for too long, so `work` runs in a thread.

    `work` may read only immutable data, such as the view that the handler took.
    """

    work: Callable[[], Answer | Pages]

    def compute(self) -> Answer | Pages:
        """Returns the answer. Must be called in a thread."""
        return uncollected(self.work)


def uncollected(work: Callable[[], Result]) -> Result:
    """Runs a long computation without garbage collection.

    The many objects of an explanation would cause full collections. With ten thousand nodes, each would stop all
    threads for 40 ms and more, and an explanation would take more than twice as long.
    """
    if not gc.isenabled():
        return work()
    gc.disable()
    try:
        return work()
    finally:
        gc.enable()


def whole_answer(answer: Answer | Pages | Later) -> Answer:
    """Returns the whole answer, with its parts joined. Blocks while it is computed."""
    if isinstance(answer, Later):
        answer = answer.work()
    if not isinstance(answer, Pages):
        return answer
    whole: Answer = {}
    for part in answer.parts:
        for key, value in part.as_map().items():
            whole[key] = whole[key] + value if isinstance(value, list) and key in whole else value
    return whole

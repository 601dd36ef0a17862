"""Encodes this node's `Usage` as a section (one part of its gossiped state), and limits how often it is sent.

Agents of release 0.1 read only the section's first field, which lists the numbers of the claimed GPUs. Received
sections are decoded through `cluster/section_fields`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import trio

from ....capabilities.values.checks import Check, integer, list_of, row_of
from ....placement.resources.usage import MAX_AMOUNT, Usage, usage_from_plain
from ..sections import PayloadError, decode_msgpack, encode_msgpack

# Limit of GPU numbers in a section, so that a forged section stays cheap to decode. No machine has this many devices.
_MAX_GPUS = 1024
_SECTION = row_of({"taken": list_of(integer(0, _MAX_GPUS - 1), max_items=_MAX_GPUS), "usage": usage_from_plain}, 1)
_UNCHECKED = Check(lambda value, _path: value)

# The pause between two updates from this node is `_PAUSE_SECONDS`, plus `_SECONDS_A_SENDER` for each other sending node
# beyond the first `_FREE_SENDERS`. Every node relays every update several times, so a node's traffic grows with the
# update rate of the whole cluster. These values keep it below 5 kB/s among 100 busy nodes
# (`tests/bench/claim_gossip.py`).
_PAUSE_SECONDS = 0.2
_SECONDS_A_SENDER = 1.35
_FREE_SENDERS = 2


def encode_usage(usage: Usage) -> bytes:
    return encode_msgpack([[number for number in usage.gpus_taken if number < _MAX_GPUS], usage.to_plain()])


def decode_usage(data: bytes) -> dict[str, Any]:
    """Decodes a gossiped usage section into fields for a `NodeRecord`. Raises PayloadError if it is malformed."""
    fields = decode_msgpack(_SECTION, data, "claims")
    return {"gpus_taken": tuple(sorted(set(fields["taken"]))), "usage": fields.get("usage")}


def decode_usage_serial(data: bytes) -> int:
    """Returns the serial number of an encoded usage, or 0 if it has none. Ten times faster than `decode_usage`."""
    try:
        serial: object = decode_msgpack(_UNCHECKED, data, "claims")[1][0]
    except (PayloadError, LookupError, TypeError):
        return 0
    return serial if type(serial) is int and serial <= MAX_AMOUNT else 0


def publish_interval_seconds(senders: int) -> float:
    """Returns the seconds between two usage updates from one node, while `senders` other nodes also send updates."""
    return _PAUSE_SECONDS + _SECONDS_A_SENDER * max(0, senders - _FREE_SENDERS)


class UsagePublisher:
    """Gossips this node's resource usage at a limited rate.

    The first change is sent at once, and a pause follows. If the usage changes during the pause, only its latest value
    is sent afterwards. `senders` returns how many other nodes are gossiping their usage.
    """

    def __init__(self, publish: Callable[[bytes], None], senders: Callable[[], int]) -> None:
        self._publish = publish
        self._senders = senders
        self._unsent: Usage | None = None
        self._offered = trio.Event()

    def submit(self, usage: Usage) -> None:
        self._unsent = usage
        self._offered.set()

    def flush(self) -> None:
        if self._unsent is not None:
            self._publish(encode_usage(self._unsent))
            self._unsent = None

    @trio.lowlevel.enable_ki_protection
    async def run(self) -> None:
        sent_at = -math.inf
        while True:
            await self._offered.wait()
            while (left := sent_at + publish_interval_seconds(self._senders()) - trio.current_time()) > 0:  # noqa: ASYNC110
                # Sleep in short steps and recompute the pause after each. The pause depends on how many other nodes are
                # gossiping their usage, and that number can drop in the meantime.
                await trio.sleep(min(left, _SECONDS_A_SENDER))
            self._offered = trio.Event()
            if self._unsent is not None:
                sent_at = trio.current_time()
            self.flush()

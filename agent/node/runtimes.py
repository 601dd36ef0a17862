"""The runtimes published on this node. Each stays published while its connection to the agent is open.

When a runtime's process ends, the kernel closes its connection, and the runtime is withdrawn at once. Nothing is
stored: after a restart of the agent, runtimes publish themselves again.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import structlog

from ...placement.nodes.runtimes import Runtime
from ..errors import Refused
from .runtimes_payload import RuntimesPayload

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.runtimes")

# Limit of the section in bytes. It is sent to every node after each change.
SECTION_BYTES = 8 << 10
MOST_RUNTIMES = 64
# Share of both limits, in quarters, that one ordinary user may take. The rest stays free for other users.
_QUARTERS = 3


class Runtimes:
    """The runtimes on this node. `publish` is called with the encoded gossip section after each change."""

    def __init__(self, publish: Callable[[bytes], None]) -> None:
        self._publish = publish
        self._held: dict[int, Runtime] = {}
        self._owners: dict[int, int | None] = {}
        self._count = 0

    @property
    def current(self) -> tuple[Runtime, ...]:
        return tuple(self._held.values())

    def published(self, runtime: Runtime, uid: int | None = None) -> contextlib.ExitStack:
        """Publishes the runtime until the end of the returned block. `uid`: its user; None for administrators.

        Raises:
            Refused: this instance is published already, or there are too many for the section or for one user.
        """
        if any((held.name, held.instance) == (runtime.name, runtime.instance) for held in self._held.values()):
            raise Refused(
                f"{runtime.name} {runtime.instance} is published already", hint="withdraw the published instance first"
            )
        if len(self._held) >= MOST_RUNTIMES:
            raise Refused(f"a node can have at most {MOST_RUNTIMES} runtimes")
        if uid is not None:
            self._check_share(runtime, uid)
        payload = RuntimesPayload((*self.current, runtime)).encode()
        if len(payload) > SECTION_BYTES:
            hint = "publish fewer actor types, or use shorter names"
            raise Refused(
                f"the runtimes of this node take {len(payload)} bytes; the limit is {SECTION_BYTES}", hint=hint
            )
        self._count += 1
        number = self._count
        self._held[number], self._owners[number] = runtime, uid
        self._publish(payload)
        log.info("runtime.published", runtime=runtime.name, instance=runtime.instance, handle=runtime.handle)
        # Not @contextmanager: its generator would also withdraw the runtime when garbage-collected, in any thread or in
        # a forked child.
        block = contextlib.ExitStack()
        block.callback(self._withdraw, number)
        return block

    def _withdraw(self, number: int) -> None:
        runtime = self._held.pop(number)
        del self._owners[number]
        log.info("runtime.withdrawn", runtime=runtime.name, instance=runtime.instance)
        self._publish(RuntimesPayload(self.current).encode())

    def _check_share(self, runtime: Runtime, uid: int) -> None:
        own = [*(held for number, held in self._held.items() if self._owners[number] == uid), runtime]
        size, most = len(RuntimesPayload(tuple(own)).encode()), SECTION_BYTES * _QUARTERS // 4
        if len(own) > MOST_RUNTIMES * _QUARTERS // 4 or size > most:
            raise Refused(
                f"one user may publish at most {MOST_RUNTIMES * _QUARTERS // 4}"
                f" runtimes on this node, with {most} bytes in total",
                hint="withdraw another runtime first; this limit does not apply to root and the agent's user",
            )

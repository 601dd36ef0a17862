"""The base of the results that programs may enter with `with` or with `async with`."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any


class DualContextManager[Blocking, Awaited]:
    """A context manager of both kinds: `with` enters `blocking`, and `async with` enters `awaited`."""

    def __init__(
        self, blocking: AbstractContextManager[Blocking], awaited: AbstractAsyncContextManager[Awaited]
    ) -> None:
        self._blocking: AbstractContextManager[Blocking] = blocking
        self._awaited = awaited

    def __enter__(self) -> Blocking:
        return self._blocking.__enter__()

    def __exit__(self, *exception: Any) -> None:  # noqa: PYI036 - passed on
        self._blocking.__exit__(*exception)

    async def __aenter__(self) -> Awaited:
        return await self._awaited.__aenter__()

    async def __aexit__(self, *exception: Any) -> None:  # noqa: PYI036 - passed on
        await self._awaited.__aexit__(*exception)

"""A context manager that supports both `with` and `async with`, because trio programs publish in both ways."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ContextDecorator
from typing import Any

from ..protocol.frames import Answer


class PublishedServiceContextManager:
    """The result of an embedded agent's `published`. `with` enters `blocking`, and `async with` enters `awaited`.

    It can also decorate a function that is not async.
    """

    def __init__(self, blocking: AbstractContextManager[Answer], awaited: AbstractAsyncContextManager[Answer]) -> None:
        self._blocking, self._awaited = blocking, awaited

    def __enter__(self) -> Answer:
        return self._blocking.__enter__()

    def __exit__(self, *exception: Any) -> None:  # noqa: PYI036 - passed on
        self._blocking.__exit__(*exception)

    async def __aenter__(self) -> Answer:
        return await self._awaited.__aenter__()

    async def __aexit__(self, *exception: Any) -> None:  # noqa: PYI036 - passed on
        await self._awaited.__aexit__(*exception)

    def __call__[Function: Callable[..., Any]](self, function: Function) -> Function:
        assert isinstance(self._blocking, ContextDecorator)  # noqa: S101 - made by `contextlib.contextmanager`
        return self._blocking(function)

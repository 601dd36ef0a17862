"""Context managers that support both `with` and `async with`, because trio programs use an agent in both ways."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager, ContextDecorator
from typing import Any, Generic, TypeVar

_Value = TypeVar("_Value")
_AsyncValue = TypeVar("_AsyncValue")
_Function = TypeVar("_Function", bound=Callable[..., Any])


class SyncOrAsyncContextManager(Generic[_Value, _AsyncValue]):
    """Combines two context managers: `with` enters the blocking one, and `async with` enters the async one."""

    def __init__(
        self, blocking: AbstractContextManager[_Value], awaited: AbstractAsyncContextManager[_AsyncValue]
    ) -> None:
        self._blocking, self._awaited = blocking, awaited

    def __enter__(self) -> _Value:
        return self._blocking.__enter__()

    def __exit__(self, *exception: Any) -> None:  # noqa: PYI036 - passed on
        self._blocking.__exit__(*exception)

    async def __aenter__(self) -> _AsyncValue:
        return await self._awaited.__aenter__()

    async def __aexit__(self, *exception: Any) -> None:  # noqa: PYI036 - passed on
        await self._awaited.__aexit__(*exception)


class PublishedServiceContextManager(SyncOrAsyncContextManager[dict[str, Any], dict[str, Any]]):
    """The context manager that the method `published` returns, for use in `with` or `async with`.

    It can also decorate a function that is not async.
    """

    def __call__(self, function: _Function) -> _Function:
        assert isinstance(self._blocking, ContextDecorator)  # noqa: S101 - made by `contextlib.contextmanager`
        return self._blocking(function)

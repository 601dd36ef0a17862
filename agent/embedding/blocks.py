"""A context manager that supports both `with` and `async with`, because trio programs publish in both ways."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ContextDecorator
from typing import Any

from ..client.dual_block import DualContextManager
from ..protocol.frames import Answer


class PublishedServiceContextManager(DualContextManager[Answer, Answer]):
    """The result of an embedded agent's `published`. It can also decorate a function that is not async."""

    def __call__[Function: Callable[..., Any]](self, function: Function) -> Function:
        assert isinstance(self._blocking, ContextDecorator)  # noqa: S101 - made by `contextlib.contextmanager`
        return self._blocking(function)

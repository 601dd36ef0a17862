"""Errors that lead from common first guesses about the clients to the right way."""

from __future__ import annotations

import contextlib
import functools
from typing import TYPE_CHECKING

_ADVICE_BY_GUESSED_METHOD = {
    **dict.fromkeys(("nodes", "list_nodes", "get_nodes"), "members() lists the nodes, and find() those that suit work"),
    "node": "show(NAME) returns one node",
    **dict.fromkeys(("submit", "run", "exec"), "to run a command, write: from shoal import submit"),
    **dict.fromkeys(
        ("leader", "get_leader", "is_leader", "elect", "singleton"),
        "a cluster has no leader; to keep one worker running, use supervise with a count of 1",
    ),
    **dict.fromkeys(
        ("subscribe", "listen", "on_change"), "watch(REQUIREMENT) yields the changes of nodes, and events() all events"
    ),
    **dict.fromkeys(("owner", "owner_of", "shard"), "workers(NAME, key=KEY) lists the key's worker first"),
}


class AdviceOnGuessedMethods:
    """A mixin for clients that adds advice to the AttributeError about a commonly guessed method."""

    # Hide `__getattr__` from type checkers, which would otherwise accept every misspelled name.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> object:
            if advice := _ADVICE_BY_GUESSED_METHOD.get(name):
                # With `name` set, Python suggests no similar method, such as `leave` for `leader`.
                message = f"{type(self).__name__!r} object has no attribute {name!r}; {advice}"
                raise AttributeError(message, name=name)
            return object.__getattribute__(self, name)  # raises Python's own error


# `contextmanager` and `asynccontextmanager` work as those of `contextlib` do. If a program takes the context manager
# for the value that it yields, as in `client.reserve(cpus=1).node`, the error says that `with` is missing. If the
# program drops it without using it, that is a warning, as for a coroutine that was never awaited.
if TYPE_CHECKING:
    from contextlib import asynccontextmanager as asynccontextmanager  # noqa: PLC0414 - re-exported
    from contextlib import contextmanager as contextmanager  # noqa: PLC0414
else:

    def _make_decorator(base: type, statement: str) -> object:
        class Block(base):
            _is_used = False

            def _report_misuse(self, problem: str) -> str:
                self._is_used = True  # one message is enough
                call = f"{self.gen.__name__}(...)"
                return f"{call} is a context manager, and {problem}; write: {statement} client.{call} as x"

            def __getattr__(self, name: str) -> object:
                if name.startswith("_") or "gen" not in vars(self):
                    return object.__getattribute__(self, name)
                raise AttributeError(self._report_misuse(f"has no attribute {name!r}"))

            def __bool__(self) -> bool:
                raise TypeError(self._report_misuse("holds nothing until it is entered"))

            def __getitem__(self, _: object) -> object:  # a loop calls this too
                raise TypeError(self._report_misuse("has no items"))

            def __call__(self, function: object) -> object:
                self._is_used = True  # a decorator enters copies of itself
                return super().__call__(function)

            def __del__(self) -> None:
                # `contextlib` deletes `args` on entry, and has not set it if the arguments were wrong.
                if not self._is_used and "args" in vars(self):
                    import warnings  # imported here, because commands must start quickly

                    message = self._report_misuse("was never entered, so it has held nothing")
                    warnings.warn(message, RuntimeWarning, stacklevel=2)

        return lambda function: functools.wraps(function)(lambda *args, **keywords: Block(function, args, keywords))

    contextmanager = _make_decorator(contextlib._GeneratorContextManager, "with")  # noqa: SLF001 - it has no public name
    asynccontextmanager = _make_decorator(contextlib._AsyncGeneratorContextManager, "async with")  # noqa: SLF001

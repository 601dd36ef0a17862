"""Compiles the methods that attrs generates at their first use, instead of at import.

attrs writes the source of `__init__`, `__repr__`, `__eq__` and `__hash__` for each class, and compiles it in each
process. The agent and trio define 200 attrs classes and never call most of these methods. Compiling them all took a
fifth of the CPU time of a start.

The alternatives: `dataclasses` compiles in the same way; shared methods that loop over the fields are slower at each
call, and would not reach the classes of trio; a cache on disk would be code in a directory that the agent can write.

attrs has no option for this, so one of its private functions is replaced. Only `shoal run` does that, because it owns
its process. With a version of attrs that works differently, nothing is replaced and the start is only slower.
"""

import functools
import importlib
import inspect
import re
from collections.abc import Callable
from typing import Any

_METHOD_START = re.compile(r"\n(?=def )")
_GENERATED = ("def __init__(", "def __repr__(", "def __eq__(", "def __hash__(")


class _LazyMethod:
    """A descriptor that compiles a method when it is first read, and then replaces itself with that method.

    Two threads may both compile the method. They get equal functions, so no lock is needed.
    """

    def __init__(self, source: str, namespace: dict[str, Any]) -> None:
        self.__name__ = source.removeprefix("def ").partition("(")[0]
        self._source = source
        self._namespace = namespace

    def __get__(self, instance: object, owner: type) -> Callable[..., object]:
        defined: dict[str, Any] = {}
        exec(self._source, self._namespace, defined)  # noqa: S102 - attrs wrote it from the names of the fields
        method = defined[self.__name__]
        for base in owner.__mro__:
            if vars(base).get(self.__name__) is self:
                method.__qualname__ = f"{base.__qualname__}.{self.__name__}"
                setattr(base, self.__name__, method)
        return method.__get__(instance, owner)


def defer_methods() -> None:
    """Makes the attrs classes that are defined from now on compile each generated method at its first use."""
    try:
        builder = vars(importlib.import_module("attr._make"))
        compile_now = inspect.unwrap(builder["_compile_and_eval"])
    except (ImportError, KeyError):
        return

    @functools.wraps(compile_now)
    def compile_later(
        script: str, globs: dict[str, Any], locs: dict[str, Any] | None = None, filename: str = ""
    ) -> None:
        sources = _METHOD_START.split(script)
        if locs is None or not all(source.startswith(_GENERATED) for source in sources):
            compile_now(script, globs, locs, filename)
            return
        for source in sources:
            method = _LazyMethod(source, globs)
            locs[method.__name__] = method

    builder["_compile_and_eval"] = compile_later
    if not _attrs_works():
        builder["_compile_and_eval"] = compile_now


def _attrs_works() -> bool:
    """Defines a class with attrs, and returns True if all four generated methods work."""
    import attrs

    try:
        sample = attrs.make_class("Sample", ["number"], frozen=True, slots=True)
        return repr({sample(1), sample(1)}) == "{Sample(number=1)}"
    except Exception:  # noqa: BLE001 - an unknown version of attrs can fail in any way
        return False

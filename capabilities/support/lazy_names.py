"""Imports the public names of a package at their first use (PEP 562), so that commands start fast.

The packages of `agent`, `placement` and `capabilities` share it. It is here because this is the lowest of their layers.
"""

from __future__ import annotations

from importlib import import_module

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any


def make_lazy_getattr(package: dict[str, Any], modules: Callable[[str], Iterable[str]]) -> Callable[[str], object]:
    """Returns the `__getattr__` for the package with these globals. It finds only the names in `__all__`.

    `modules` returns the relative modules to search for a name, in order.
    """

    def find(name: str) -> object:
        for path in modules(name) if name in package["__all__"] else ():
            if hasattr(module := import_module(path, package["__name__"]), name):
                return package.setdefault(name, getattr(module, name))
        raise AttributeError(f"module {package['__name__']!r} has no attribute {name!r}")

    return find

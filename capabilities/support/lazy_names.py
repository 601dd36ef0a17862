"""Imports the public names of a package at their first use (PEP 562), so that commands start fast.

`agent`, `placement` and `capabilities` all use this module. It is here because the other two may import `capabilities`.
"""

from __future__ import annotations

from importlib import import_module

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Any


def make_lazy_getattr(package: dict[str, Any], modules: Callable[[str], Iterable[str]]) -> Callable[[str], object]:
    """Returns a module-level `__getattr__` that imports each name in the package's `__all__` at its first use.

    `package` is the package's `globals()`. `modules(name)` returns the relative modules to search for the name, in
    order.
    """

    def find(name: str) -> object:
        if name in package["__all__"]:
            for path in modules(name):
                module = import_module(path, package["__name__"])
                if hasattr(module, name):
                    return package.setdefault(name, getattr(module, name))
        raise AttributeError(f"module {package['__name__']!r} has no attribute {name!r}")

    return find

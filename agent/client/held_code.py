"""Loads shoal's code into memory, so that a process that lives long outlasts an upgrade in place.

Many modules are imported at first use. A job may wait for days before that, while a package manager replaces the files.
The import would then fail, or mix two releases. Importing everything in advance would cost each waiting job many MiB,
and a list of what each process may need would rot. So `load_code` keeps the compressed source of all modules that are
not imported yet. An import uses that copy only if the file has changed since.

The command line does this for each command that lasts. A library must not: the imports belong to the host program.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import sys
import time

from .late_imports import imported

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from importlib.machinery import ModuleSpec
    from types import ModuleType

# ruff: noqa: PTH110, PTH118, PTH120, PTH116, PTH123 - importing pathlib is slow

# Seconds after which a process counts as living long. Most commands end sooner, and save a tenth of a second of CPU.
SOON_SECONDS = 5.0
_INIT = "__init__.py"


class _HeldCode:
    """The finder and loader of the held modules (see `sys.meta_path`)."""

    def __init__(self, root: str) -> None:
        self._zlib, self._machinery = imported("zlib"), imported("importlib.machinery")
        self._modules: dict[str, tuple[str, object, bytes]] = {}
        for name, path in _modules_in(root, "shoal"):
            if name not in sys.modules:
                with open(path, "rb") as file:
                    self._modules[name] = path, _stamp(file.fileno()), self._zlib.compress(file.read(), 1)

    def find_spec(self, name: str, *_where: object) -> ModuleSpec | None:
        if name not in self._modules:
            return None
        path, stamp, _ = self._modules[name]
        if _stamp(path) == stamp:
            return None  # the usual import is faster, because it has the compiled file
        spec: ModuleSpec = self._machinery.ModuleSpec(name, self, origin=path)
        spec.has_location = True
        if os.path.basename(path) == _INIT:  # noqa: PTH119
            spec.submodule_search_locations = [os.path.dirname(path)]
        return spec

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        path, _, source = self._modules[module.__name__]
        exec(compile(self._zlib.decompress(source), path, "exec", dont_inherit=True), vars(module))  # noqa: S102


def load_code() -> None:
    """Holds the code, unless this process or the one that forked it has done so. A failure is harmless."""
    if not _is_held():
        with contextlib.suppress(OSError, MemoryError, ImportError):
            sys.meta_path.insert(0, _HeldCode(os.path.dirname(os.path.dirname(os.path.dirname(__file__)))))


def load_code_soon() -> None:
    """Holds the code in the background, if this process lives for some seconds. A forked child calls it again."""

    def load() -> None:
        time.sleep(SOON_SECONDS)
        load_code()

    if not _is_held():
        with contextlib.suppress(RuntimeError):  # no thread is left
            _thread.start_new_thread(load, ())


def _is_held() -> bool:
    return any(isinstance(finder, _HeldCode) for finder in sys.meta_path)


def _modules_in(folder: str, package: str) -> Iterator[tuple[str, str]]:
    """Yields the name and the path of each module in a package, and in those below it."""
    for entry in os.listdir(folder):  # noqa: PTH208
        path = os.path.join(folder, entry)
        if entry.endswith(".py"):
            yield package if entry == _INIT else f"{package}.{entry.removesuffix('.py')}", path
        elif os.path.exists(os.path.join(path, _INIT)):
            yield from _modules_in(path, f"{package}.{entry}")


def _stamp(file: str | int) -> object:
    try:
        facts = os.stat(file)
    except OSError:
        return None
    return facts.st_ino, facts.st_mtime_ns, facts.st_size

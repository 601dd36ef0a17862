"""Reduces the memory of the agent's process: delays unused modules, and frees memory after the start.

`shoal run` calls `defer_imports` before it imports large modules, and `release_startup_memory` when it is ready.
An embedded agent calls neither, because modules and garbage collector belong to the host program.
"""

import ctypes
import gc
import importlib
import importlib.util
import linecache
import sys
import types
from typing import Any

# Modules that trio, structlog, attrs and the agent import for functions that many agents never call. They need 4 MiB
# and a tenth of the CPU time of a start.
#
# The alternatives: `importlib.util.LazyLoader` loads the module at the next plain import in Python 3.11; modified
# copies of the libraries would need maintenance.
DEFERRED_MODULES = ("asyncio", "ssl", "idna", "h11", "uuid", "tempfile", "tomllib", "shutil", "textwrap")

# Modules whose import is blocked. structlog would load the first two for tracebacks, which costs 40 ms at the start.
# `_hashlib` loads OpenSSL (3.3 MiB): `hashlib` and `hmac` work without it, and `cryptography` has its own copy. The
# others are optional parts of `shutil` and `pickle`; the agent makes no archives and pickles nothing.
BLOCKED_MODULES = ("rich", "better_exceptions", "_hashlib", "bz2", "lzma", "_pickle")

# The parameter of mallopt(3) that limits the number of heaps.
_M_ARENA_MAX = -8


class _LazyModule(types.ModuleType):
    """A module that is loaded when one of its attributes is read."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("__") and name != "__path__":
            raise AttributeError(name)
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        loaded = importlib.import_module(self.__name__)
        self.__dict__.update(loaded.__dict__)
        return getattr(loaded, name)


class _DiscardingLineCache(dict[str, Any]):
    """A `linecache.cache` without the source of generated methods: attrs would keep 1 MiB for tracebacks."""

    def setdefault(self, _key: str, default: Any = None, /) -> Any:
        return default


def defer_imports() -> None:
    """Delays the import of `DEFERRED_MODULES` modules until they are used, and hides the `BLOCKED_MODULES` ones."""
    linecache.cache = _DiscardingLineCache(linecache.cache)
    for name in DEFERRED_MODULES:
        if name not in sys.modules and (spec := importlib.util.find_spec(name)) is not None:
            deferred = _LazyModule(name)
            deferred.__spec__ = spec
            sys.modules[name] = deferred
    for name in BLOCKED_MODULES:
        # With None, `import NAME` raises ImportError, as if the optional library was not installed.
        sys.modules.setdefault(name, None)  # pyright: ignore[reportArgumentType]
    # From Python 3.12 on, each log record would load the deferred asyncio, to ask for the name of its task.
    vars(importlib.import_module("logging"))["logAsyncioTasks"] = False


def limit_malloc_to_one_arena() -> None:
    """Makes all threads allocate from one heap. Must be called before the first thread starts.

    glibc gives threads separate heaps, up to eight for each core, so that they do not wait for each other. Each heap
    keeps its free memory after the thread has ended. Python's threads take turns anyway.
    """
    _call_libc_if_available("mallopt", _M_ARENA_MAX, 1)


def _call_libc_if_available(name: str, *arguments: int) -> None:
    """Calls a function of glibc. Does nothing with a C library that lacks it."""
    if function := getattr(ctypes.CDLL(None), name, None):
        function(*arguments)


def release_startup_memory() -> None:
    """Frees memory that only the start needed, and excludes the loaded modules from garbage collection."""
    # This cache holds the listing of each module directory. A later import lists its directory again.
    sys.path_importer_cache.clear()
    gc.collect()
    # Otherwise each full collection reads all modules again, and copies pages that forked processes share.
    gc.freeze()
    _call_libc_if_available("malloc_trim", 0)

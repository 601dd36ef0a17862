"""Reduces the memory of the agent's process: delays unused modules, and frees memory after the start.

`shoal run` calls `defer_imports` before it imports large modules, and `release_startup_memory` when it is ready.
An embedded agent calls neither, because modules and garbage collector belong to the host program.
"""

import contextlib
import ctypes
import gc
import importlib
import importlib.util
import linecache
import signal
import sys
import types
from collections.abc import Generator
from typing import Any

# Modules that trio, structlog, attrs and the agent import for functions that many agents never call. They need 4 MiB
# and a tenth of the CPU time of a start.
#
# The alternatives: `importlib.util.LazyLoader` loads the module at the next plain import in Python 3.11; modified
# copies of the libraries would need maintenance.
DEFERRED = ("asyncio", "ssl", "idna", "h11", "uuid", "tempfile", "tomllib")

# Modules whose import is blocked. structlog would load the first two for tracebacks, which costs 40 ms at the start.
# `_hashlib` loads OpenSSL (3.3 MiB): `hashlib` and `hmac` work without it, and `cryptography` has its own copy. The
# others are optional parts of `shutil` and `pickle`; the agent makes no archives and pickles nothing.
UNWANTED = ("rich", "better_exceptions", "_hashlib", "bz2", "lzma", "_pickle")

# Packages that never read the annotations of their functions, or the docstrings of their modules and classes.
# The standard library does: `singledispatch` reads annotations, and `typing` has a slot named `__doc__`.
_UNDESCRIBED = ("shoal.", "trio", "structlog")

_TPFLAGS_READY = 1 << 12  # Py_TPFLAGS_READY in the C API

# The parameter of mallopt(3) that limits the number of heaps.
_M_ARENA_MAX = -8

# New objects between two garbage collections during the start. A lower value freezes more temporary objects.
_START_THRESHOLD = 5000


class _Deferred(types.ModuleType):
    """A module that is loaded when one of its attributes is read."""

    def __getattr__(self, name: str) -> object:
        if name.startswith("__") and name != "__path__":
            raise AttributeError(name)
        if sys.modules.get(self.__name__) is self:
            del sys.modules[self.__name__]
        loaded = importlib.import_module(self.__name__)
        self.__dict__.update(loaded.__dict__)
        return getattr(loaded, name)


class _NoSource(dict[str, Any]):
    """A `linecache.cache` without the source of generated methods: attrs would keep 1 MiB for tracebacks."""

    def setdefault(self, _key: str, default: Any = None, /) -> Any:
        return default


def defer_imports() -> None:
    """Delays the import of `DEFERRED` modules until they are used, and hides the `UNWANTED` ones."""
    linecache.cache = _NoSource(linecache.cache)
    for name in DEFERRED:
        if name not in sys.modules and (spec := importlib.util.find_spec(name)) is not None:
            deferred = _Deferred(name)
            deferred.__spec__ = spec
            sys.modules[name] = deferred
    for name in UNWANTED:
        # With None, `import NAME` raises ImportError, as if the optional library was not installed.
        sys.modules.setdefault(name, None)  # pyright: ignore[reportArgumentType]


@contextlib.contextmanager
def collecting_once() -> Generator[None]:
    """Lets the garbage collector read each new object only once, for a block that imports modules.

    Nearly all objects of a module stay forever, and the generations of the collector would read each several times.
    Without any collection the process would stay larger, because attrs makes every class twice. The annotations and
    docstrings of new objects are freed too.

    Ctrl-C is delayed until the end of the block, because Python ignores exceptions in callbacks of the collector.
    """

    def freeze(phase: str, _info: object) -> None:
        if phase == "stop":
            _drop_descriptions(gc.get_objects())
            gc.freeze()

    blocked = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
    thresholds = gc.get_threshold()
    gc.set_threshold(_START_THRESHOLD)
    gc.callbacks.append(freeze)
    try:
        yield
    finally:
        gc.callbacks.remove(freeze)
        gc.set_threshold(*thresholds)
        signal.pthread_sigmask(signal.SIG_SETMASK, blocked)


def _drop_descriptions(objects: list[object]) -> None:
    """Frees the annotations of functions, and the docstrings of modules and classes, for the next imports to reuse.

    `python -OO` would drop docstrings too. But it needs separate compiled files, which Debian does not ship for the
    standard library, and a script that pip installs cannot pass the option.
    """
    for item in objects:
        if type(item) is types.FunctionType:
            if str(item.__module__).startswith(_UNDESCRIBED):
                del item.__annotations__
        elif type(item) is types.ModuleType:
            if item.__name__.startswith(_UNDESCRIBED):
                item.__doc__ = None
        elif _is_ready_class(item) and str(getattr(item, "__module__", "")).startswith(_UNDESCRIBED):
            item.__doc__ = None


def _is_ready_class(item: object) -> bool:
    """Returns True for a fully created class, without reading its attributes.

    A collection can interrupt the creation of a class. Reading any attribute would then complete the class too early.
    """
    return issubclass(type(item), type) and bool(vars(type)["__flags__"].__get__(item) & _TPFLAGS_READY)


def share_one_heap() -> None:
    """Makes all threads allocate from one heap. Must be called before the first thread starts.

    glibc gives threads separate heaps, up to eight for each core, so that they do not wait for each other. Each heap
    keeps its free memory after the thread has ended. Python's threads take turns anyway.
    """
    _tune_malloc("mallopt", _M_ARENA_MAX, 1)


def _tune_malloc(name: str, *arguments: int) -> None:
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
    _tune_malloc("malloc_trim", 0)

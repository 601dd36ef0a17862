"""Finds the Python interpreter with which shoal starts its own processes.

`sys.executable` is not always one. In a frozen program, such as PyInstaller makes, and in a host that embeds Python,
such as uWSGI, it may be that program itself, or any `python3` on the PATH. The functions here go by file names, because
running a file to find out could start the whole program again.
"""

import os
import re
import sys
from collections.abc import Iterator

# ruff: noqa: PTH113, PTH118, PTH119, PTH208 - importing pathlib would slow down the job commands

_VERSIONED_NAME = f"python{sys.version_info.major}.{sys.version_info.minor}"


def find_python() -> str:
    """Returns the path of an interpreter of this version that has this program's packages, or "" if there is none."""
    executable = sys.executable if _is_executable_python() else ""
    # A host that initialises Python through the C API has no command line of an interpreter.
    if getattr(sys, "frozen", False) or (executable and sys.orig_argv):
        return executable
    candidates = (os.path.join(prefix, "bin", _VERSIONED_NAME + sys.abiflags) for prefix in _environment_prefixes())
    return next((path for path in candidates if os.path.isfile(path) and os.access(path, os.X_OK)), executable)


def python_executable() -> str:
    """Returns the result of `find_python`. Raises FileNotFoundError if there is no interpreter."""
    if python := find_python():
        return python
    raise FileNotFoundError(describe_missing_python())


def describe_missing_python() -> str:
    if getattr(sys, "frozen", False):
        return f"sys.executable is the frozen program {sys.executable}, and not Python"
    return f"sys.executable is {sys.executable or 'empty'}, and there is no {_VERSIONED_NAME} in {sys.prefix}/bin"


def _is_executable_python() -> bool:
    name = os.path.basename(sys.executable or "")
    if not name or (sys.argv and name == os.path.basename(sys.argv[0]) and getattr(sys, "frozen", False)):
        return False
    # Debian calls uWSGI `uwsgi_python3`, so the name must begin with the word.
    names = name, os.path.basename(os.path.realpath(sys.executable))
    return any(each.lower().startswith(("python", "pypy")) for each in names)


def _environment_prefixes() -> Iterator[str]:
    """Yields the environments in which shoal is installed, which a host may have added to `sys.path`, then its own."""
    for entry in map(str, sys.path):
        if found := re.fullmatch(r"(.+)/lib(?:64)?/python[0-9.]+t?/site-packages/?", entry):
            try:
                has_shoal = any(re.match(r"shoal(?:$|-[0-9])", name) for name in os.listdir(entry))
            except OSError:
                continue
            if has_shoal:
                yield os.path.abspath(found[1])  # noqa: PTH100
    yield sys.prefix

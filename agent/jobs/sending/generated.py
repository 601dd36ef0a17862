"""Knows what is made again wherever it is needed, and so does not travel: bytecode and virtual environments."""

from __future__ import annotations

from collections.abc import Collection

BYTECODE_FOLDER = b"__pycache__"
_VENV_ENTRIES = frozenset(b"pyvenv.cfg bin include lib lib64 share etc man .gitignore .lock CACHEDIR.TAG".split())
_CONDA_ENTRIES = _VENV_ENTRIES.union(
    b"conda-meta condabin compiler_compat sbin libexec ssl fonts mkspecs plugins qml translations targets nvvm".split()
)


def environment_entries(children: Collection[bytes]) -> set[bytes]:
    """Returns those of a folder's children that make it a virtual environment. A job may save others beside them."""
    if b"conda-meta" in children:  # Its compilers have folders such as x86_64-conda-linux-gnu.
        return {child for child in children if child in _CONDA_ENTRIES or child.endswith(b"-linux-gnu")}
    return {*_VENV_ENTRIES.intersection(children)} if b"pyvenv.cfg" in children else set()

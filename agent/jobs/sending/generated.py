"""Knows what is made again wherever it is needed, and so does not travel: bytecode and virtual environments."""

from __future__ import annotations

import contextlib
import csv
import glob
import json
import os
import re
from collections.abc import Collection, Iterator

from .blocks import open_to_read
from .paths import lineage

BYTECODE_FOLDER = b"__pycache__"
_VENV_ENTRIES = frozenset(b"pyvenv.cfg bin include lib lib64 share etc man .gitignore .lock CACHEDIR.TAG".split())
_CONDA_ENTRIES = _VENV_ENTRIES.union(
    b"conda-meta condabin compiler_compat sbin libexec ssl fonts mkspecs plugins qml translations targets nvvm".split()
)
# What venv, virtualenv, uv and conda make themselves, and the folder into which packages are installed.
_MADE_BY_TOOLS = re.compile(
    rb"""
    pyvenv\.cfg | \.gitignore | \.lock | CACHEDIR\.TAG | conda-meta
    | (lib|lib64|include)/(python|pypy)[\d.]*t?
    | bin/( (python|pypy|\xf0\x9d\x9c\x8bthon)[\d.]*t? | [Aa]ctivate(\.\w+|_this\.py)? | (deactivate|pydoc)\.bat )
    | .*/__pycache__
    """,
    re.DOTALL | re.VERBOSE,
)


def environment_entries(children: Collection[bytes]) -> set[bytes]:
    """Returns those of a folder's children in which it has a virtual environment. A job may save files in them too."""
    if b"conda-meta" in children:  # Its compilers have folders such as x86_64-conda-linux-gnu.
        return {child for child in children if child in _CONDA_ENTRIES or child.endswith(b"-linux-gnu")}
    return {*_VENV_ENTRIES.intersection(children)} if b"pyvenv.cfg" in children else set()


def environment_parts(path: bytes, entries: Collection[bytes]) -> set[bytes]:
    """Returns the names in and among the `entries` of the environment at `path` that hold nothing but its own files."""
    installed = {*_installed_files(path)}
    seen: list[bytes] = []
    mixed: set[bytes] = set()
    unvisited = [*entries]
    while unvisited:
        seen.append(name := unvisited.pop())
        is_link = os.path.islink(each := path + b"/" + name)
        if _MADE_BY_TOOLS.fullmatch(name) or (is_link and name == b"lib64"):
            continue
        if not is_link and os.path.isdir(each) and os.access(each, os.R_OK | os.X_OK):
            unvisited += (name + b"/" + child for child in os.listdir(each))
        elif name not in installed:
            mixed.update(lineage(name))
    return {*seen} - mixed


def _installed_files(path: bytes) -> Iterator[bytes]:
    """Yields the files that packages say they have installed, except in `site-packages`. A bad list gives fewer."""
    for record in glob.glob(b"lib*/*/site-packages/*.dist-info/RECORD", root_dir=path):
        packages = os.path.dirname(os.path.dirname(record))
        with contextlib.suppress(OSError, csv.Error):
            rows = csv.reader(os.fsdecode(line) for line in _read(path + b"/" + record).splitlines() if b"../" in line)
            yield from (os.path.normpath(os.path.join(packages, os.fsencode(row[0]))) for row in rows)
    for record in glob.glob(b"conda-meta/*.json", root_dir=path):
        with contextlib.suppress(OSError, ValueError, LookupError, TypeError):
            yield from map(os.fsencode, json.loads(_read(path + b"/" + record))["files"])


def _read(path: bytes) -> bytes:
    with open(open_to_read(path), "rb") as file:
        return file.read()

"""Knows which files make one SQLite database. A log beside any other state of its database corrupts that.

Only names tell, because an encrypted database has no header.
"""

from __future__ import annotations

import re

_SUFFIXES = (b"-journal", b"-shm", b"-wal")
_SUFFIX = re.compile(rb"(?<=[^/])(%s)\Z" % b"|".join(_SUFFIXES))


def database_of(name: bytes) -> bytes:
    """Returns the name of the database to which a file would belong. For most files, that is their own."""
    return _SUFFIX.sub(b"", name)


def logs_of(database: bytes) -> list[bytes]:
    """Returns the names of a database's other files. They travel with it, also if the user names only the database."""
    return [database + suffix for suffix in _SUFFIXES]


def files_of_database(database: bytes) -> list[bytes]:
    return [database, *logs_of(database)]

"""Recognizes secrets in files whose names leave it open. `paths.is_private` knows those that a name gives away."""

from __future__ import annotations

import contextlib
import os
import re

from .blocks import open_to_read
from .paths import without_clash_suffix

# Only files with these endings are read, because opening every file would slow down each job.
_ENDINGS = (b".pem", b".key", b".p8", b".ppk", b".asc", b".npmrc", b".yarnrc.yml")
# A key may follow a chain of certificates.
_READ_BYTES = 64 << 10
_SECRET = re.compile(
    rb"""
    -----BEGIN\ [A-Z0-9\ ]*PRIVATE\ KEY | \APuTTY-User-Key-File
    | (_auth|_authToken|_password|npmAuthToken|npmAuthIdent) [ \t]*[=:][ \t]*+ ["']?+ [^\s$"']  # not ${VARIABLE}
    """,
    re.VERBOSE,
)


def holds_secret(path: bytes) -> bool:
    """Returns True for a regular file with a private key or a registry's token, if its name suggests one."""
    file_name = without_clash_suffix(path.rpartition(b"/")[2])
    if file_name.lower().endswith(_ENDINGS) and os.path.isfile(path) and not os.path.islink(path):
        with contextlib.suppress(OSError), open(open_to_read(path), "rb") as file:
            return _SECRET.search(file.read(_READ_BYTES)) is not None
    return False

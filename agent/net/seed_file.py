"""Reads a file of seeds: one address or name on a line; `#` begins a comment. It is read again at every try."""

from __future__ import annotations

import os
import stat

from ...gossip.values.member import Address
from ..config.addresses import NoAddress, seed

# Limits of a seed file. A cluster needs only a few seeds, and each one is resolved and asked.
MOST_BYTES = 64 * 1024
MOST_SEEDS = 256


def read_seeds(path: str) -> tuple[list[Address], dict[str, str]]:
    """Returns the seeds without duplicates, and the errors by place (`file:PATH` or `file:PATH:LINE`).

    The valid lines of a file still count. Does not block on a pipe or terminal.
    """
    where = f"file:{path}"
    try:
        text = _text(path)
    except OSError as error:
        return [], {where: error.strerror or str(error)}
    except ValueError as error:
        return [], {where: str(error)}
    found: dict[Address, None] = {}
    failures: dict[str, str] = {}
    for number, line in enumerate(text.splitlines(), 1):
        given = line.partition("#")[0].strip()
        if not given:
            continue
        if len(found) + len(failures) >= MOST_SEEDS:
            failures[f"{where}:{number}"] = f"expected at most {MOST_SEEDS} seeds; the rest is not read"
            break
        try:
            found[seed(given)] = None
        except NoAddress as error:
            failures[f"{where}:{number}"] = str(error)
    return list(found), failures


def _text(path: str) -> str:
    """Reads the file. Raises OSError, or ValueError if it is not a text file within the limits."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK)) as file:
        if not stat.S_ISREG(os.fstat(file.fileno()).st_mode):
            raise ValueError("it is not a regular file")
        content = file.read(MOST_BYTES + 1)
    if len(content) > MOST_BYTES:
        raise ValueError(f"the file is too large: expected at most {MOST_BYTES} bytes")
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise ValueError(f"expected UTF-8 text, but byte {error.start} is invalid") from None

"""The names of the hidden copies of jobs' scripts, such as `.train.shoal-3f9c01ab72de.py` for `train.py`."""

from __future__ import annotations

import os
import re


def new_hidden_path(original: bytes) -> bytes:
    """Returns a random path beside a script. It keeps the ending, which some interpreters need."""
    folder, name = os.path.split(original)
    stem, ending = os.path.splitext(name)
    return os.path.join(folder, b".%s.shoal-%s%s" % (stem, os.urandom(6).hex().encode(), ending))


def original_path(word: str) -> str:
    """Returns the original's path if a word of a command is the path of a hidden copy, and otherwise the word."""
    found = ".shoal-" in word and re.fullmatch(r"(.*/)?\.([^/]+)\.shoal-[0-9a-f]{12}(\.[^./]*)?", word)
    return "".join(found.groups("")) if found else word

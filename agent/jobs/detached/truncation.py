"""`TruncationWatch`: detects that a file was truncated, even if the same bytes were written again at once.

Size, times and content cannot tell that from an append, and inotify reports both alike. But when Linux truncates a
file, it drops even the private copies of its pages (`truncate_pagecache`). So the watch maps the first page privately,
writes a marker into it, and later checks whether the marker is still there. The file itself is never written.
"""

from __future__ import annotations

import contextlib
import mmap
import os

# The marker that is written over the file's first byte in a private mapping. No UTF-8 text starts with this byte. In a
# file that does, a truncation merely goes undetected.
_MARKER = b"\xff"


class TruncationWatch:
    """Detects whether a file is truncated after this object was created.

    It detects nothing if the file is empty or cannot be mapped, or on a system other than Linux. The mapped page is
    read and written only through a pipe, because a direct access beyond the end of a truncated file would raise SIGBUS.
    """

    def __init__(self, path: bytes) -> None:
        self._page: mmap.mmap | None = None
        with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
            page = mmap.mmap(file.fileno(), len(_MARKER), access=mmap.ACCESS_COPY)
            _copy_through_pipe(_MARKER, page)
            self._page = page

    def was_truncated(self) -> bool:
        found = bytearray(_MARKER)
        if self._page is not None:
            # The read fails if the file is empty now. The caller detects that case by the file's size.
            with contextlib.suppress(OSError):
                _copy_through_pipe(self._page, found)
        return bytes(found) != _MARKER


def _copy_through_pipe(source: bytes | mmap.mmap, target: bytearray | mmap.mmap) -> None:
    outlet, inlet = os.pipe()
    try:
        os.write(inlet, source)
        os.readv(outlet, [target])
    finally:
        os.close(outlet)
        os.close(inlet)

"""`TruncationWatch`: tells that a file has been emptied, also if the same bytes were written again at once.

Size, times and content cannot tell that from an append, and inotify reports both alike. But when Linux truncates a
file, it drops even the private copies of its pages (`truncate_pagecache`). So the watch maps the first page privately,
changes it, and later looks whether that change is still there. The file itself is never written.
"""

from __future__ import annotations

import contextlib
import mmap
import os

# No text begins with this byte in UTF-8. A file that does is only missed.
_CHANGE = b"\xff"


class TruncationWatch:
    """Watches a file from now on. It sees nothing in a file that is empty or cannot be mapped, or on another system.

    Only the kernel touches the page, through a pipe. For this process, a page beyond the file's end would be SIGBUS.
    """

    def __init__(self, path: bytes) -> None:
        self._page: mmap.mmap | None = None
        with contextlib.suppress(OSError, ValueError), open(path, "rb") as file:
            page = mmap.mmap(file.fileno(), len(_CHANGE), access=mmap.ACCESS_COPY)
            _copy_through_pipe(_CHANGE, page)
            self._page = page

    def was_truncated(self) -> bool:
        found = bytearray(_CHANGE)
        if self._page is not None:
            with contextlib.suppress(OSError):  # the file is empty at present, which its size tells too
                _copy_through_pipe(self._page, found)
        return bytes(found) != _CHANGE


def _copy_through_pipe(source: bytes | mmap.mmap, target: bytearray | mmap.mmap) -> None:
    outlet, inlet = os.pipe()
    try:
        os.write(inlet, source)
        os.readv(outlet, [target])
    finally:
        os.close(outlet)
        os.close(inlet)

"""Enlarges pipes within a share of what Linux allows each user.

Once a user's pipes exceed fs.pipe-user-pages-soft, all their new pipes shrink to two pages; see pipe(7). Linux does not
tell how much is in use. So each large pipe holds one of a few numbered slots. A slot is a name in the abstract
namespace of Unix sockets, which needs no file, and becomes free when its holder exits.
"""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import socket
import sys

from . import processes

# The default of fs.pipe-max-size, which only root may exceed.
LARGE_PIPE_BYTES = 1 << 20
# The default of fs.pipe-user-pages-soft. It also applies here if the system has no limit.
_DEFAULT_LIMIT_PAGES = 16384
_SLOT_NAME = "\0shoal-large-pipe-{uid}-{number}"


def enlarge_pipe(descriptor: int, share: float) -> socket.socket | None:
    """Enlarges a pipe, unless the user's large pipes already take `share` of the limit.

    Returns the slot, which must stay open as long as the pipe, or None if the pipe keeps its size.
    """
    if sys.platform != "linux":
        return None
    limit_pages = _read_setting("pipe-user-pages-soft") or _DEFAULT_LIMIT_PAGES
    slot_count = int(share * limit_pages * mmap.PAGESIZE / LARGE_PIPE_BYTES)
    size = min(LARGE_PIPE_BYTES, _read_setting("pipe-max-size") or LARGE_PIPE_BYTES)
    with contextlib.suppress(OSError), contextlib.ExitStack() as on_failure:
        slot = on_failure.enter_context(socket.socket(socket.AF_UNIX))
        if any(_try_bind(slot, number) for number in range(slot_count)):
            fcntl.fcntl(descriptor, fcntl.F_SETPIPE_SZ, size)
            on_failure.pop_all()
            return slot
    return None


def _read_setting(name: str) -> int:
    return int(processes.read_proc_file("sys", f"fs/{name}") or 0)


def _try_bind(slot: socket.socket, number: int) -> bool:
    try:
        slot.bind(_SLOT_NAME.format(uid=os.getuid(), number=number))
    except OSError:
        return False
    return True

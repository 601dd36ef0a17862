"""Sockets for a program in which gevent has patched sockets but not threads, as `import grequests` does.

A gevent socket works only in the thread that created it. But the client passes connections between real threads: a
background thread reads the stream that holds a claim, and all threads share the connection pool. A plain socket would
work in any thread, but would block the caller's other greenlets while a request waits for capacity.
"""

from __future__ import annotations

import functools
import socket
import sys
from _thread import get_ident
from typing import Any


def is_socket_module_patched() -> bool:
    """Returns True if gevent or a similar library has replaced the class of sockets."""
    return socket.socket.__module__ != "socket"


def select_socket_class() -> type[socket.socket]:
    """Returns a socket class whose instances work in any thread, even if gevent has patched the `socket` module."""
    monkey: Any = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("socket") and not monkey.is_module_patched("threading"):
        return _build_gevent_aware_socket_class()
    return socket.socket


@functools.cache
def _build_gevent_aware_socket_class() -> type[socket.socket]:
    """Defines a socket class that works in any thread, and lets gevent's other greenlets run during a read.

    The class is defined at run time, because its base class is the original `socket` that gevent has replaced.
    """
    gevent: Any = sys.modules["gevent"]
    plain_socket: Any = gevent.monkey.get_original("socket", "socket")

    class CooperativeSocket(plain_socket):
        """An unpatched socket that lets other greenlets run while the thread that created it waits for data.

        Other threads simply block in `recv`. Waiting through gevent would give each of those threads an event loop,
        whose file descriptors gevent never closes.
        """

        def __init__(self, family: int, kind: int) -> None:
            plain_socket.__init__(self, family, kind)
            self._maker_thread = get_ident()

        def recv(self, size: int, flags: int = 0) -> bytes:
            timeout = self.gettimeout()
            may_wait = timeout != 0 and self.fileno() >= 0
            if may_wait and get_ident() == self._maker_thread:
                gevent.socket.wait_read(self.fileno(), timeout, TimeoutError("timed out"))
            return plain_socket.recv(self, size, flags)

    return CooperativeSocket

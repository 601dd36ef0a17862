"""Closes the descriptors of agents and clients in forked child processes.

A forked child has copies of all sockets and locks. Without this, an agent's ports and locks would stay in use after its
process has died, until the last child ends. So would the claims and runtimes that a client holds by a connection. Each
part registers its descriptors here, and `os.register_at_fork` closes the copies in the child. Executed programs do not
inherit the descriptors, because Python opens them with O_CLOEXEC.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import socket
import weakref
from collections.abc import Callable, Generator

# The sockets to close in a forked child, each with its `fstat` result. The child uses the inode to check that the
# descriptor still refers to the socket, because a program that daemonises may close all descriptors and reuse their
# numbers for its own files.
_sockets: weakref.WeakKeyDictionary[socket.socket, os.stat_result] = weakref.WeakKeyDictionary()
_descriptors: set[int] = set()
# The descriptors that a thread is passing to a new program, by the thread's id.
_inherited_descriptors: dict[int, tuple[int, ...]] = {}
_callbacks: list[weakref.WeakMethod[Callable[[], None]]] = []


def close_socket_in_children(sock: socket.socket) -> socket.socket:
    """Registers a socket to be closed in forked children, and returns it. Only a weak reference is kept."""
    with contextlib.suppress(TypeError, AttributeError):  # a program's tests may have replaced the socket with a fake
        _sockets[sock] = os.fstat(sock.fileno())
    return sock


def close_fd_in_children(descriptor: int) -> int:
    """Has forked children close a descriptor, and returns it. Call `unregister_fd` before closing it."""
    _descriptors.add(descriptor)
    return descriptor


def unregister_fd(descriptor: int) -> None:
    """Undoes `close_fd_in_children`. Call this before closing the descriptor, because its number may be reused."""
    _descriptors.discard(descriptor)


@contextlib.contextmanager
def closed_in_children(descriptor: int) -> Generator[None]:
    """Closes the descriptor in each child that is forked during the block."""
    close_fd_in_children(descriptor)
    try:
        yield
    finally:
        unregister_fd(descriptor)


@contextlib.contextmanager
def inherited_by_children(*descriptors: int) -> Generator[None]:
    """Exempts descriptors from being closed in the child processes that this thread forks during the block.

    Use this around a `Popen` that passes on descriptors registered with `close_fd_in_children`. gevent's `Popen` calls
    `os.fork`, which runs this module's at-fork handler, and that handler would otherwise close the descriptors.
    """
    thread = _thread.get_ident()
    _inherited_descriptors[thread] = descriptors
    try:
        yield
    finally:
        _inherited_descriptors.pop(thread, None)


def call_after_fork(method: Callable[[], None]) -> None:
    """Registers a bound method to be called in each forked child, for as long as the method's object exists."""
    _callbacks[:] = [reference for reference in _callbacks if reference() is not None]
    _callbacks.append(weakref.WeakMethod(method))


def _still_owns_descriptor(sock: socket.socket, inode: os.stat_result) -> bool:
    """Returns False if the program has closed the socket's descriptor, whose number may now belong to another file."""
    try:
        return os.path.samestat(os.fstat(sock.fileno()), inode)
    except OSError:
        return False


def _close_inherited_socket(sock: socket.socket, inode: os.stat_result) -> None:
    if not _still_owns_descriptor(sock, inode):
        sock.detach()
        return
    sock.close()
    if sock.fileno() >= 0:  # uvloop defers the close, and still owns the number
        with socket.socket(socket.AF_UNIX) as unconnected:
            os.dup2(unconnected.fileno(), sock.fileno(), inheritable=False)


def _clean_up_after_fork() -> None:
    # This does not affect the parent: a file or socket is closed with its last descriptor. Nothing is unlinked, and
    # nothing is removed from the parent's epoll set, which the child shares.
    kept = _inherited_descriptors.get(_thread.get_ident(), ())
    _inherited_descriptors.clear()
    for sock, inode in list(_sockets.items()):
        with contextlib.suppress(OSError):
            if sock.fileno() not in kept:
                _close_inherited_socket(sock, inode)
    for descriptor in _descriptors.difference(kept):
        with contextlib.suppress(OSError):
            os.close(descriptor)
    _descriptors.clear()
    for reference in _callbacks:
        if (method := reference()) is not None:
            method()


os.register_at_fork(after_in_child=_clean_up_after_fork)

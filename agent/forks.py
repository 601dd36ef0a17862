"""Closes the file descriptors of agents and clients in forked child processes.

A forked child inherits copies of all sockets and locks. If they stayed open, an agent's ports and locks would remain in
use after the agent's process has died, until the last child exits. The same holds for claims and runtimes that last as
long as a client's connection.

Each component registers its descriptors here, and an `os.register_at_fork` handler closes the copies in the child.
Programs that are started with exec do not inherit the descriptors, because Python opens them with O_CLOEXEC.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import socket
import weakref
from collections.abc import Callable, Generator

# The sockets to close in a forked child, each with its `fstat` result. A program that daemonises may close all
# descriptors, and reuse their numbers for its own files. The saved inode lets the child check that a number still
# refers to the socket.
_sockets_to_close: weakref.WeakKeyDictionary[socket.socket, os.stat_result] = weakref.WeakKeyDictionary()
_descriptors_to_close: set[int] = set()
# Maps a thread's id to the descriptors that the thread is passing to a subprocess, and that must stay open in the
# child.
_inherited_descriptors: dict[int, tuple[int, ...]] = {}
_after_fork_callbacks: list[weakref.WeakMethod[Callable[[], None]]] = []


def close_socket_in_children(sock: socket.socket) -> socket.socket:
    """Registers a socket to be closed in forked children, and returns it. Only a weak reference is kept."""
    # Ignore objects that are not real sockets. A program that uses shoal may replace sockets with mocks in its tests.
    with contextlib.suppress(TypeError, AttributeError):
        _sockets_to_close[sock] = os.fstat(sock.fileno())
    return sock


def close_fd_in_children(descriptor: int) -> int:
    """Registers a descriptor to be closed in forked children, and returns it.

    Call `unregister_fd` before closing the descriptor in this process.
    """
    _descriptors_to_close.add(descriptor)
    return descriptor


def unregister_fd(descriptor: int) -> None:
    """Undoes `close_fd_in_children`. Call this before closing the descriptor, because its number may be reused."""
    _descriptors_to_close.discard(descriptor)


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
    """Keeps these descriptors open in the child processes that this thread forks during the `with` block.

    Normally, this module's fork hook closes every registered descriptor in a child. gevent's `Popen` calls `os.fork`,
    and so runs that hook. Use this around a `Popen` that must pass a registered descriptor on.
    """
    thread = _thread.get_ident()
    _inherited_descriptors[thread] = descriptors
    try:
        yield
    finally:
        _inherited_descriptors.pop(thread, None)


def call_after_fork(method: Callable[[], None]) -> None:
    """Registers a bound method to be called in each forked child, for as long as the method's object exists."""
    _after_fork_callbacks[:] = [reference for reference in _after_fork_callbacks if reference() is not None]
    _after_fork_callbacks.append(weakref.WeakMethod(method))


def _still_owns_descriptor(sock: socket.socket, original_stat: os.stat_result) -> bool:
    """Returns True if the socket's descriptor number still refers to the same socket as in `original_stat`.

    The program may have closed the descriptor directly, and reused its number for another file.
    """
    try:
        return os.path.samestat(os.fstat(sock.fileno()), original_stat)
    except OSError:
        return False


def _close_inherited_socket(sock: socket.socket, original_stat: os.stat_result) -> None:
    """Closes a forked child's copy of a socket, unless the descriptor number now belongs to another file."""
    if not _still_owns_descriptor(sock, original_stat):
        sock.detach()
        return
    sock.close()
    # If uvloop uses the socket, `close` is deferred, and the descriptor stays open. uvloop still owns that number. So
    # release the inherited socket by making the number refer to a dummy socket.
    if sock.fileno() >= 0:
        with socket.socket(socket.AF_UNIX) as unconnected:
            os.dup2(unconnected.fileno(), sock.fileno(), inheritable=False)


def _clean_up_after_fork() -> None:
    """Closes the agent's sockets and descriptors in a forked child, and then calls the registered callbacks.

    A child would otherwise keep the agent's ports and locks alive. Closing them does not affect the parent, because a
    file or socket stays open until its last descriptor is closed. Nothing is unlinked, and nothing is removed from the
    parent's epoll set, which the child shares.
    """
    # Spare the descriptors that the forking thread has asked to pass on to this child.
    descriptors_to_keep = _inherited_descriptors.get(_thread.get_ident(), ())
    _inherited_descriptors.clear()
    for sock, original_stat in list(_sockets_to_close.items()):
        with contextlib.suppress(OSError):
            if sock.fileno() not in descriptors_to_keep:
                _close_inherited_socket(sock, original_stat)
    for descriptor in _descriptors_to_close.difference(descriptors_to_keep):
        with contextlib.suppress(OSError):
            os.close(descriptor)
    _descriptors_to_close.clear()
    for weak_callback in _after_fork_callbacks:
        if (callback := weak_callback()) is not None:
            callback()


os.register_at_fork(after_in_child=_clean_up_after_fork)

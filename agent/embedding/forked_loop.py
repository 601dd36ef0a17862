"""Ends a forked child before it runs the event loop of its parent's agent.

A trio loop does not survive a fork. The child shares the parent's epoll set, so it would take the parent's events. Its
copy of the agent would also write the state directory and delete the socket. An `async with` block cannot be left
without the loop, so the child ends by `os._exit`, as the children of `multiprocessing` do.
"""

import os
import sys
import threading
import traceback
from typing import NoReturn

import trio

from .. import forks


class ExitOnLeave:
    """A context manager that ends a child which was forked inside the block, when it leaves the block or awaits."""

    def __enter__(self) -> None:
        self._is_child = False
        self._thread: int | None = threading.get_ident()
        forks.call_in_child(self._in_child)

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        self._thread = None
        if self._is_child:
            _exit(error or SystemExit())

    def _in_child(self) -> None:
        if self._thread == threading.get_ident():  # a fork in another thread does not copy the loop's thread
            self._is_child = True
            trio.lowlevel.add_instrument(_ExitOnAwait())


class _ExitOnAwait(trio.abc.Instrument):
    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        _exit(SystemExit(f"shoal: a forked child returned to its parent's trio loop in {task.name}; use os._exit"))


def _exit(error: BaseException) -> NoReturn:
    """Ends the process with the message and status that the interpreter has for this exception."""
    status = 1
    try:
        if not isinstance(error, SystemExit):
            traceback.print_exception(error)
        elif isinstance(error.code, int | None):
            status = error.code or 0
        else:
            sys.stderr.write(f"{error.code}\n")
        sys.stdout.flush()
        sys.stderr.flush()
    finally:
        os._exit(status)

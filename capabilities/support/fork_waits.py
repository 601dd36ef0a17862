"""Lets a before-fork hook block without losing an exception that a signal handler raises meanwhile.

Python ignores exceptions in the hooks of `os.register_at_fork`, and forks anyway. Suppose that SIGTERM arrives while a
hook waits, and its handler calls `sys.exit`. That exception would be lost, and the program would keep running.

Here the outcome is as if the signal had come just before the fork: the code that forks gets the exception, and the
child does no work. A trace function raises the exception at the first instruction after the fork, so that the `with`
and `try` blocks around the fork see it. Blocking signals would not help, since another thread would take them. Sending
the signal again would run its handler twice, and perhaps inside the next fork's hook.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any


class _ForkCallerTraceFunction(functools.partial[Any]):
    """A `sys.settrace` callback that is installed temporarily on the caller of `os.fork`, to raise an exception there.

    When a trace function raises, Python switches tracing off and drops the function. `__del__` then restores the
    earlier trace functions, which may belong to a debugger.

    The class derives from `partial` instead of defining `__call__`. The exception's traceback would keep the `self` of
    such a method alive, and so delay `__del__`.
    """

    def install(self, forking: FrameType) -> None:
        self._forking = forking
        self._before = sys.gettrace(), forking.f_trace, forking.f_trace_opcodes
        forking.f_trace = self
        forking.f_trace_opcodes = True
        sys.settrace(_noop_trace_function)

    def __del__(self) -> None:
        of_thread, self._forking.f_trace, self._forking.f_trace_opcodes = self._before
        sys.settrace(of_thread)


def _noop_trace_function(_frame: FrameType, _event: str, _argument: object) -> None:
    """Does nothing. Installing it switches tracing on for the thread, which a frame's own trace function requires."""


def _raise_after_fork(error: BaseException, fork_offset: int, frame: FrameType, event: str, _argument: object) -> None:
    """A trace function that raises `error` after the fork, inside the `try` and `with` blocks around the fork.

    In `with lock: return os.fork()`, the instruction after the fork already belongs to the cleanup of the `with` block.
    Raising there would skip that cleanup, so in this case `error` is raised only when the forking function returns.
    """
    if event == "return" or _exception_handler_offset(frame.f_code, frame.f_lasti) == _exception_handler_offset(
        frame.f_code, fork_offset
    ):
        raise error


def _exception_handler_offset(code: CodeType, offset: int) -> int | None:
    """Returns the bytecode offset of the exception handler that covers the instruction at `offset`, or None."""
    import dis  # slow to import, and rarely needed

    entries: list[Any] = vars(dis.Bytecode(code))["exception_entries"]
    return next((entry.target for entry in entries if entry.start <= offset < entry.end), None)


def delay_forks(
    wait: Callable[[], object], *, after_in_parent: Callable[[], object], after_in_child: Callable[[], object]
) -> None:
    """Makes every later `os.fork` in this process call `wait` first, so that `wait` can hold the fork back.

    After the fork, `after_in_parent` runs in the parent, even if `wait` was interrupted or skipped. `after_in_child`
    runs in the child.

    A signal handler may interrupt `wait` with an exception, such as KeyboardInterrupt. Python ignores exceptions in
    fork hooks, and forks anyway. So the exception is raised again in the caller of `os.fork`, and the child exits at
    once.
    """

    def before() -> None:
        try:
            if not _was_fork_wait_interrupted():
                wait()
        except BaseException as error:
            forking = sys._getframe().f_back  # noqa: SLF001 # pyright: ignore[reportPrivateUsage]
            if forking is None:  # C code called fork, so there is no Python frame in which to raise the exception
                raise
            # Install a trace function that raises the exception in the calling frame once `os.fork` has returned.
            _ForkCallerTraceFunction(_raise_after_fork, error, forking.f_lasti).install(forking)

    def in_child() -> None:
        # The parent is about to get an exception instead of this child's pid, so the child must not run. The wait did
        # not finish, so the child may also have inherited a lock that is still held.
        if _was_fork_wait_interrupted():
            os._exit(1)
        after_in_child()

    os.register_at_fork(before=before, after_in_parent=after_in_parent, after_in_child=in_child)


def _was_fork_wait_interrupted() -> bool:
    """Returns True if an exception has interrupted a hook's wait for the current fork, and has yet to be re-raised."""
    return sys.gettrace() is _noop_trace_function

"""The controlling terminal: who is in its foreground, its size, and raw mode while a command on another node has it."""

from __future__ import annotations

import contextlib
import os
import signal
import termios
import threading
from collections.abc import Generator
from typing import Any


@contextlib.contextmanager
def _open_controlling_terminal() -> Generator[int]:
    """Opens the controlling terminal, such that a background process may change it. Raises OSError without one."""
    descriptor = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    try:
        yield descriptor
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        os.close(descriptor)


def foreground_group() -> int | None:
    """Returns the process group in the foreground; None without a controlling terminal."""
    try:
        with _open_controlling_terminal() as terminal:
            return os.tcgetpgrp(terminal)
    except OSError:
        return None


def is_in_background() -> bool:
    return foreground_group() not in (None, os.getpgrp())


def transfer_foreground(from_group: int, to_group: int) -> bool:
    """Puts the process group `to_group` into the foreground if `from_group` is there. Returns True if it did."""
    with contextlib.suppress(OSError), _open_controlling_terminal() as terminal:
        if os.tcgetpgrp(terminal) == from_group:
            os.tcsetpgrp(terminal, to_group)
            return True
    return False


def is_interactive() -> bool:
    """Returns True if this process reads from and writes to a terminal, so that it is no part of a pipeline."""
    return os.isatty(0) and os.isatty(1)


def window_size() -> tuple[int, int]:
    """Returns the rows and columns of the first standard stream that is a terminal; zeros if there is none."""
    for descriptor in (1, 2, 0):
        with contextlib.suppress(termios.error):
            return termios.tcgetwinsize(descriptor)
    return 0, 0


class RawMode:
    """Switches the terminal on standard input to raw mode and back. Then each key goes to the other node as typed."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._saved: list[Any] | None = None

    def enable(self) -> None:
        """Enters raw mode, unless the terminal belongs to another job now."""
        import tty

        with self._lock, contextlib.suppress(termios.error):
            if not is_in_background():
                self._saved = self._saved or termios.tcgetattr(0)
                tty.setraw(0, termios.TCSADRAIN)

    def restore(self) -> None:
        with self._lock, contextlib.suppress(termios.error):
            saved, self._saved = self._saved, None
            if saved is not None and not is_in_background():
                termios.tcsetattr(0, termios.TCSADRAIN, saved)

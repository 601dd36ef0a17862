"""Accesses the controlling terminal: its foreground process group, its size, and raw mode for remote commands."""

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
    """Opens the controlling terminal, with SIGTTOU blocked so that a background process may change its settings.

    Raises OSError if this process has no controlling terminal.
    """
    descriptor = os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY)
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTTOU])
    try:
        yield descriptor
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
        os.close(descriptor)


def foreground_group() -> int | None:
    """Returns the terminal's foreground process group, or None if this process has no controlling terminal."""
    try:
        with _open_controlling_terminal() as terminal:
            return os.tcgetpgrp(terminal)
    except OSError:
        return None


def is_in_background() -> bool:
    return foreground_group() not in (None, os.getpgrp())


def transfer_foreground(from_group: int, to_group: int) -> bool:
    """Makes `to_group` the terminal's foreground process group if `from_group` currently is. Returns True if it did."""
    with contextlib.suppress(OSError), _open_controlling_terminal() as terminal:
        if os.tcgetpgrp(terminal) == from_group:
            os.tcsetpgrp(terminal, to_group)
            return True
    return False


def is_interactive() -> bool:
    """Returns True if standard input and output are both terminals, so that this process is not in a pipeline."""
    return os.isatty(0) and os.isatty(1)


def window_size() -> tuple[int, int]:
    """Returns the rows and columns of the first standard stream that is a terminal; zeros if there is none."""
    for descriptor in (1, 2, 0):
        with contextlib.suppress(termios.error):
            return termios.tcgetwinsize(descriptor)
    return 0, 0


class RawMode:
    """Switches the terminal to raw mode and back. Raw mode lets each keystroke reach a remote command unchanged."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._saved_attributes: list[Any] | None = None

    def enable(self) -> None:
        """Enters raw mode, unless this process is currently in the background."""
        import tty

        with self._lock, contextlib.suppress(termios.error):
            if not is_in_background():
                self._saved_attributes = self._saved_attributes or termios.tcgetattr(0)
                tty.setraw(0, termios.TCSADRAIN)

    def restore(self) -> None:
        with self._lock, contextlib.suppress(termios.error):
            saved, self._saved_attributes = self._saved_attributes, None
            if saved is not None and not is_in_background():
                termios.tcsetattr(0, termios.TCSADRAIN, saved)

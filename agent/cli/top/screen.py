"""Controls the terminal for `shoal top`: switches to the alternate screen, draws lines and reads keys.

The terminal is put into cbreak mode, so keys arrive without Enter, while Ctrl-C, Ctrl-Z and a hang-up still send
signals. The terminal is restored on every exit.
"""

from __future__ import annotations

import contextlib
import locale
import os
import re
import select
import signal
import sys
import termios
import tty
from collections.abc import Sequence
from types import FrameType
from typing import Any, NoReturn, Self

from .amounts import ASCII, COLOURS
from .frame import StyledLine

# Switches to the alternate screen, hides the cursor and turns line wrapping off.
_ENTER_FULL_SCREEN = "\x1b[?1049h\x1b[?25l\x1b[?7l"
# Resets the colours, turns line wrapping on, shows the cursor and leaves the alternate screen.
_LEAVE_FULL_SCREEN = "\x1b[0m\x1b[?7h\x1b[?25h\x1b[?1049l"
_KEYS = {
    "\x1b[A": "up", "\x1b[B": "down", "\x1bOA": "up", "\x1bOB": "down", "\x1b[5~": "page-up", "\x1b[6~": "page-down",
    "\x1b[H": "home", "\x1b[F": "end", "\x1b[1~": "home", "\x1b[4~": "end", "\x1bOH": "home", "\x1bOF": "end",
    "\r": "enter", "\n": "enter", "\x7f": "backspace", "\b": "backspace", "\x15": "clear", "\x04": "eof",
    "\x1b": "escape",
}  # fmt: skip
# Matches one key press: an escape sequence up to its final letter or `~`, or any single character.
_KEY_PRESS_PATTERN = re.compile(r"\x1b[\[O][^A-Za-z~]*[A-Za-z~]?|.", re.DOTALL)
# Matches a run of identical usage symbols, such as `■■■`, which is coloured as a whole.
_SYMBOL_RUN_PATTERN = re.compile(f"([{''.join(COLOURS)}])\\1*")
_READ_BYTES = 1024


def parse_key_presses(text: str) -> list[str]:
    """Splits terminal input into key presses. Unknown escape sequences are skipped.

    Each key press is a printable character, or the name of a special key such as `up`.
    """
    return [
        _KEYS.get(press) or press for press in _KEY_PRESS_PATTERN.findall(text) if press in _KEYS or press.isprintable()
    ]


class Screen:
    """A context manager that puts the terminal into full-screen mode, and restores it on exit.

    It installs signal handlers, so it works only in the main thread.
    """

    def __init__(self, *, use_colour: bool) -> None:
        self._use_colour = use_colour
        self._has_utf8 = locale.getencoding().lower().replace("-", "") == "utf8"
        self._in = sys.stdin.fileno()
        self._out = sys.stdout.fileno()
        self._saved_modes: list[Any] | None = None
        self._handlers: dict[int, Any] = {}
        # Signals write to this pipe, which wakes up the `select` call that waits for key presses.
        self._wakeup_read_fd, self._wakeup_write_fd = os.pipe()
        self._suspend_requested = False

    def __enter__(self) -> Self:
        """Installs the signal handlers and enters full-screen mode. Undoes both if a step fails."""
        try:
            os.set_blocking(self._wakeup_write_fd, False)
            os.set_blocking(self._wakeup_read_fd, False)
            signal.set_wakeup_fd(self._wakeup_write_fd, warn_on_full_buffer=False)
            for number, handler in (
                (signal.SIGWINCH, _handle_resize_signal),
                (signal.SIGTSTP, self._request_suspend),
                (signal.SIGTERM, _exit_on_signal),
                (signal.SIGHUP, _exit_on_signal),
            ):
                self._handlers[number] = signal.signal(number, handler)
            self._enter_full_screen()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_exception: object) -> None:
        # Ignore SIGINT while the terminal is restored, so that a second Ctrl-C cannot interrupt the cleanup.
        on_interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)
        try:
            self._restore_terminal()
            for number, handler in self._handlers.items():
                signal.signal(number, handler)
            signal.set_wakeup_fd(-1)
            os.close(self._wakeup_read_fd)
            os.close(self._wakeup_write_fd)
        finally:
            signal.signal(signal.SIGINT, on_interrupt)

    def _enter_full_screen(self) -> None:
        self._saved_modes = termios.tcgetattr(self._in)
        tty.setcbreak(self._in)
        self._write(_ENTER_FULL_SCREEN)

    def _restore_terminal(self) -> None:
        if self._saved_modes is None:
            return
        with contextlib.suppress(OSError, termios.error):  # The terminal may have been closed.
            self._write(_LEAVE_FULL_SCREEN)
            # TCSAFLUSH discards unread key presses, so that they do not reach the user's shell.
            termios.tcsetattr(self._in, termios.TCSAFLUSH, self._saved_modes)
        self._saved_modes = None

    def _request_suspend(self, _number: int, _frame: FrameType | None) -> None:
        """Handles SIGTSTP (Ctrl-Z) by setting a flag. The process suspends itself when it next waits for keys."""
        self._suspend_requested = True

    def _suspend_process(self) -> None:
        """Restores the terminal and suspends this process, for Ctrl-Z. Re-enters full-screen mode after `fg`."""
        self._suspend_requested = False
        self._restore_terminal()
        handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, handler)
        self._enter_full_screen()

    @property
    def size(self) -> tuple[int, int]:
        """The terminal's width and height in characters, or 80 x 24 if the size is unknown."""
        try:
            size = os.get_terminal_size(self._out)
        except OSError:
            return 80, 24
        return size.columns or 80, size.lines or 24

    def draw_lines(self, lines: Sequence[StyledLine]) -> None:
        """Redraws the whole screen with `lines`, in a single write."""
        styled_texts = (_add_colour_codes(text, style) if self._use_colour else text for text, style in lines)
        # ESC[K erases the rest of a line, ESC[H moves to the top left corner, and ESC[J erases the rest of the screen.
        text = "\r\n".join(f"{line}\x1b[K" for line in styled_texts)
        self._write(f"\x1b[H{text if self._has_utf8 else text.translate(ASCII)}\x1b[J")

    def _write(self, text: str) -> None:
        data = memoryview(text.encode("utf-8", "replace"))
        while data:
            data = data[os.write(self._out, data) :]

    def wait_for_keys(self, timeout: float) -> list[str]:
        """Waits up to `timeout` seconds for key presses, and returns them.

        Resizing the terminal ends the wait early. If the terminal was closed, the result is `["eof"]`.
        """
        ready, _, _ = select.select([self._in, self._wakeup_read_fd], [], [], max(0.0, timeout))
        if self._wakeup_read_fd in ready:
            with contextlib.suppress(BlockingIOError):
                os.read(self._wakeup_read_fd, _READ_BYTES)
        if self._suspend_requested:
            self._suspend_process()
            return []
        if self._in not in ready:
            return []
        data = os.read(self._in, _READ_BYTES)
        return parse_key_presses(data.decode("utf-8", "ignore")) if data else ["eof"]


def _add_colour_codes(text: str, style: str) -> str:
    """Adds ANSI escape codes that apply `style` to the text, and give each usage symbol such as `■` its own colour."""
    text = _SYMBOL_RUN_PATTERN.sub(lambda run: f"\x1b[0;{COLOURS[run[1]]}m{run[0]}\x1b[0;{style or 0}m", text)
    return f"\x1b[{style}m{text}\x1b[0m" if style else text


def _handle_resize_signal(_number: int, _frame: FrameType | None) -> None:
    """Handles SIGWINCH by doing nothing.

    With a handler set, the signal wakes `Screen.wait_for_keys` through the wakeup fd.
    """


def _exit_on_signal(number: int, _frame: FrameType | None) -> NoReturn:
    raise SystemExit(128 + number)

"""`shoal top` on a real terminal: output, keys, window sizes, and the restored terminal after each way to end."""

import contextlib
import fcntl
import os
import pty
import re
import select
import signal
import struct
import subprocess
import sys
import termios
import time

import pytest
import trio
from shoal.placement import NodeState

from tests.deadlines import PATIENCE

ENTER, LEAVE = b"\x1b[?1049h", b"\x1b[?1049l"


class Terminal:
    """Runs `shoal top` on a new terminal in a new session."""

    def __init__(self, socket_path, *options, width=80, height=24):
        self.ours, theirs = pty.openpty()
        self.resize(width, height)
        self.before = termios.tcgetattr(theirs)
        self.theirs = theirs
        command = [
            sys.executable,
            "-m",
            "shoal.agent.cli",
            "--socket",
            socket_path,
            "top",
            "--interval",
            "0.2",
            *options,
        ]
        # The child opens the terminal in a new session. So it is the controlling terminal, and Ctrl-C sends a signal.
        code = (
            "import os, sys, runpy\n"
            f"os.setsid(); fd = os.open({os.ttyname(theirs)!r}, os.O_RDWR)\n"
            "[os.dup2(fd, number) for number in (0, 1, 2)]\n"
            "os.execv(sys.argv[1], sys.argv[1:])"
        )
        environment = {**os.environ, "TERM": "xterm"}
        self.process = subprocess.Popen([sys.executable, "-c", code, *command], env=environment)
        self.written = b""

    def resize(self, width, height):
        fcntl.ioctl(self.ours, termios.TIOCSWINSZ, struct.pack("HHHH", height, width, 0, 0))

    def press(self, keys):
        os.write(self.ours, keys)

    def until(self, holds, within=PATIENCE):
        end = time.monotonic() + within
        while not holds(self):
            assert time.monotonic() < end, self.picture
            if select.select([self.ours], [], [], 0.05)[0]:
                with contextlib.suppress(OSError):
                    self.written += os.read(self.ours, 1 << 16)

    @property
    def picture(self):
        """Returns the lines of the last complete screen, without control sequences."""
        whole = [part for part in self.written.split(b"\x1b[H") if b"\x1b[J" in part]
        return (
            re.sub(rb"\x1b\[[0-9;?]*[a-zA-Z]", b"", whole[-1]).decode().replace("\r", "").split("\n") if whole else []
        )

    def shows(self, text):
        return lambda terminal: any(text in line for line in terminal.picture)

    def ended(self, code):
        self.until(lambda _: self.process.poll() is not None)
        # The last bytes may still be unread, and Ctrl-Z has written an earlier LEAVE.
        self.until(lambda _: self.written.rfind(LEAVE) > self.written.rfind(ENTER))
        assert self.process.returncode == code
        assert self.written.endswith(b"\x1b[?7h\x1b[?25h\x1b[?1049l")
        assert self.written.count(ENTER) == self.written.count(LEAVE)
        assert termios.tcgetattr(self.theirs) == self.before

    def close(self):
        self.process.kill()
        self.process.wait()
        os.close(self.ours)
        os.close(self.theirs)


@pytest.fixture
def on_terminal(serving, socket_path):
    """Runs a test function with a terminal in a thread, while this thread serves the API."""

    async def on_terminal(test, *options, **size):
        def run():
            terminal = Terminal(socket_path, *options, **size)
            try:
                test(terminal)
            finally:
                terminal.close()

        with trio.fail_after(40):
            await trio.to_thread.run_sync(run)

    return on_terminal


async def test_members_changes_and_events_are_shown_in_80_columns(on_terminal, backend, make_node):
    def test(terminal):
        terminal.until(terminal.shows("3 alive"))
        assert len(terminal.picture) == 24
        assert max(map(len, terminal.picture)) <= 80
        # `top` gets the event through its subscription, and the state through its next query.
        end = time.monotonic() + PATIENCE
        while not backend.subscriptions._subscriptions and time.monotonic() < end:
            time.sleep(0.01)
        trio.from_thread.run_sync(backend.change, make_node(2, state=NodeState.DEAD), "failed")
        terminal.until(terminal.shows("failed"))
        terminal.until(terminal.shows("2 alive, 1 dead"))
        terminal.press(b"q")
        terminal.ended(0)

    await on_terminal(test)


@pytest.mark.parametrize(("end", "code"), [(b"\x03", 130), (b"q", 0), (b"\x04", 0)])
async def test_quitting_with_q_ctrl_c_or_ctrl_d_restores_the_terminal(on_terminal, end, code):
    def test(terminal):
        terminal.until(terminal.shows("3 alive"))
        terminal.press(end)
        terminal.ended(code)

    await on_terminal(test)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
async def test_exit_on_a_signal_restores_the_terminal(on_terminal, number):
    def test(terminal):
        terminal.until(terminal.shows("3 alive"))
        terminal.process.send_signal(number)
        terminal.ended(128 + number)

    await on_terminal(test)


async def test_top_redraws_when_the_terminal_is_resized(on_terminal):
    def test(terminal):
        terminal.until(terminal.shows("3 alive"))
        terminal.resize(60, 12)
        terminal.until(lambda terminal: len(terminal.picture) == 12 and max(map(len, terminal.picture)) <= 60)
        terminal.resize(30, 5)
        terminal.until(terminal.shows("at least 40 x 8"))
        terminal.resize(160, 30)
        terminal.until(terminal.shows("ADDRESS"))
        terminal.press(b"q")
        terminal.ended(0)

    await on_terminal(test)


async def test_keys_reverse_the_sort_order_and_edit_the_filter(on_terminal):
    def rows(terminal):
        return [line.split()[0] for line in terminal.picture if re.match("n[123] ", line)]

    def test(terminal):
        terminal.until(terminal.shows("by name"))
        terminal.press(b"r")
        terminal.until(lambda terminal: rows(terminal) == ["n3", "n2", "n1"])
        terminal.press(b"/\x15gpu_nvidia\r")
        terminal.until(lambda terminal: rows(terminal) == ["n3", "n2"])
        terminal.press(b"/\x15gpu>>x\r")
        terminal.until(terminal.shows("filter: "))
        terminal.press(b"\x1b")
        terminal.until(lambda terminal: rows(terminal) == ["n3", "n2", "n1"])
        terminal.press(b"q")
        terminal.ended(0)

    await on_terminal(test, "--sort", "name", "--filter", "node.state=alive")


async def test_top_accepts_the_cpu_column_as_a_sort_key(on_terminal):
    def test(terminal):
        terminal.until(terminal.shows("by cpu"))
        terminal.press(b"q")
        terminal.ended(0)

    await on_terminal(test, "--sort=-cpu")


async def test_ctrl_z_restores_the_terminal_and_top_redraws_on_resume(on_terminal):
    """The kernel does not stop the leader of a session, so the process continues at once here."""

    def test(terminal):
        terminal.until(terminal.shows("3 alive"))
        terminal.press(b"\x1a")
        terminal.until(lambda terminal: (terminal.written.count(LEAVE), terminal.written.count(ENTER)) == (1, 2))
        terminal.press(b"q")
        terminal.ended(0)

    await on_terminal(test)


async def test_top_without_a_usable_terminal_exits_with_2_and_an_explanation(serving, socket_path):
    def run(streams, term):
        command = [sys.executable, "-m", "shoal.agent.cli", "--socket", socket_path, "top"]
        environment = {**os.environ, "TERM": term}
        return subprocess.run(
            command, **streams, stderr=subprocess.PIPE, text=True, env=environment, timeout=PATIENCE, check=False
        )

    nowhere = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
    piped = await trio.to_thread.run_sync(lambda: run(nowhere, "xterm"))
    assert (piped.returncode, piped.stdout) == (2, "")
    assert "needs a terminal, but standard input is not a terminal" in piped.stderr
    ours, theirs = pty.openpty()
    for term in ("dumb", ""):
        done = await trio.to_thread.run_sync(lambda term=term: run({"stdin": theirs, "stdout": theirs}, term))
        assert done.returncode == 2
        assert "shoal members --watch" in done.stderr
    os.close(ours)
    os.close(theirs)

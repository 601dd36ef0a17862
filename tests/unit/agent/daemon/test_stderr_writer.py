"""The agent never waits for the reader of its log, and a log that cannot be written does not stop it."""

import os
import platform
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from shoal.agent.daemon import stderr_writer
from shoal.agent.daemon.stderr_writer import MAX_BUFFERED_LINES, NonBlockingLineWriter

from tests.deadlines import PATIENCE


@pytest.fixture
def pipe():
    read_end, write_end = os.pipe()
    with os.fdopen(read_end, "rb") as reader, os.fdopen(write_end, "wb"):
        yield reader, write_end


@pytest.mark.parametrize("is_blocking", [True, False])
def test_an_unread_pipe_gets_the_first_lines_in_order_and_then_the_number_of_dropped_lines(pipe, is_blocking):
    reader, write_end = pipe
    os.set_blocking(write_end, is_blocking)
    writer = NonBlockingLineWriter(write_end, lambda count: writer.write(b"dropped %d\n" % count))
    total = 2 * MAX_BUFFERED_LINES
    for number in range(total):
        writer.write(b"%0999d\n" % number)

    numbers = []
    while not (line := reader.readline()).startswith(b"dropped"):
        numbers.append(int(line))
    assert numbers == sorted(numbers)
    assert numbers[:MAX_BUFFERED_LINES] == [*range(MAX_BUFFERED_LINES)]
    assert int(line.split()[1]) == total - len(numbers) > 0
    writer.flush()


def test_a_line_that_is_longer_than_the_pipe_arrives_whole_and_before_the_next(pipe):
    reader, write_end = pipe
    lines = [b"first\n", b"%b\n" % b" ".join(b"%d" % number for number in range(200_000)), b"last\n"]
    writer = NonBlockingLineWriter(write_end, print)
    for line in lines:
        writer.write(line)
    assert [reader.readline() for _ in lines] == lines
    writer.flush()


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")
def test_a_stream_with_room_gets_its_lines_without_a_thread(monkeypatch):
    monkeypatch.setattr(stderr_writer, "start_bare_thread", pytest.fail)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        writer = NonBlockingLineWriter(ours.fileno(), print)
        writer.write(b"one\0\n")
        writer.write(b"two\n")
        assert theirs.recv(100, socket.MSG_DONTWAIT) == b"one\0\ntwo\n"


@pytest.fixture
def terminal():
    screen, write_end = os.openpty()
    with os.fdopen(screen, "rb") as reader, os.fdopen(write_end, "wb"):
        yield reader, write_end


def test_lines_are_written_when_no_thread_can_start(terminal, monkeypatch):
    def refuse(_work):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(stderr_writer, "start_bare_thread", refuse)
    reader, write_end = terminal
    NonBlockingLineWriter(write_end, print).write(b"one\n")
    assert reader.readline() == b"one\r\n"


PROGRAM = """
from shoal.agent.cli.entry import main
from shoal.agent.daemon import process

def log_much(config, *_arguments, **_options):
    process.log_setup.configure_logging("info", "json")
    for number in range(1000):
        process.log.info("agent.ready", name="x" * 1000)
    return 0

process.main = log_much
raise SystemExit(main(["run", "--config", "."]))
"""


@pytest.mark.parametrize("log", ["unread pipe", "failing file"])
def test_run_with_a_warning_about_its_configuration_starts_and_exits_whatever_its_log_does(tmp_path, pipe, log):
    with Path(os.devnull).open("rb") as read_only:
        stderr = pipe[1] if log == "unread pipe" else read_only
        subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, stderr=stderr, timeout=PATIENCE, check=True)

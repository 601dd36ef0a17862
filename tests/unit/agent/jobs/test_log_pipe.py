"""Which bytes of a job's output are written to its log, and when."""

import contextlib
import errno
import fcntl
import itertools
import mmap
import os
import random
import subprocess
import sys
import time

import pytest
from shoal.agent.jobs.detached.log_pipe import LineBuffer, LogPipe
from shoal.agent.jobs.system import large_pipes, output_pipe
from shoal.agent.jobs.system.large_pipes import LARGE_PIPE_BYTES

from tests.deadlines import PATIENCE

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs F_SETPIPE_SZ and /proc")


def eventually(holds, what):
    deadline = time.monotonic() + PATIENCE
    while not holds():
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.002)


@pytest.fixture
def connect(tmp_path, monkeypatch):
    """Returns a function that makes a `LogPipe`, by default to the file `log`. Its slots are the test's own."""
    monkeypatch.setattr(large_pipes, "_SLOT_NAME", f"\0{os.urandom(8).hex()}-{{number}}")
    with (tmp_path / "log").open("ab") as log, contextlib.ExitStack() as pipes:
        yield lambda file=log, **how: pipes.enter_context(contextlib.closing(LogPipe(file.fileno(), **how)))


def test_output_that_arrives_in_any_pieces_is_written_in_whole_lines():
    chance = random.Random(1)
    output = b"".join(b"x" * chance.choice([0, 5, 20_000]) + b"\n" for _ in range(200))
    cuts = [0, *sorted(chance.sample(range(len(output)), 500)), len(output)]
    lines = LineBuffer()
    written = [lines.feed(output[start:end], 0) for start, end in itertools.pairwise(cuts)]
    assert (b"".join(written), {piece[-1:] for piece in written}) == (output, {b"", b"\n"})


def test_progress_bar_shows_each_second_however_often_it_is_updated():
    lines = LineBuffer()
    written = [lines.feed(b"\r%d" % step, step / 2) for step in range(4)]
    assert written == [b"", b"", b"\r0\r1\r2", b""]
    assert lines.feed(b"", lines.due_at) == b"\r3"


def test_line_that_a_c_program_has_cut_waits_for_its_end():
    lines = LineBuffer()
    assert lines.feed(b"a" * 4093 + b"\nbe", 0).endswith(b"a\n")
    assert (lines.feed(b"", 3600), lines.feed(b"gun\n", 3600)) == (b"", b"begun\n")


def test_output_without_newlines_is_not_kept_in_memory():
    lines = LineBuffer()
    assert sum(len(lines.feed(bytes(1 << 20), 0)) for _ in range(9)) == 8 << 20


@pytest.mark.parametrize(("is_shared", "output"), [(True, b"50%"), (False, b"x" * 4096)], ids=["named", "default"])
def test_unfinished_line_reaches_the_file_without_further_output(connect, tmp_path, is_shared, output):
    os.write(connect(is_shared=is_shared).write_fds[0], output)
    eventually(lambda: (tmp_path / "log").read_bytes() == output, "the output")


def test_failed_write_is_remembered_and_does_not_block_the_command(connect):
    with open(os.devnull, "rb") as unwritable:  # noqa: PTH123
        pipe = connect(unwritable)
        os.write(pipe.write_fds[0], b"line\n" * 4_000_000)
        pipe.drain()
    assert pipe.error.errno == errno.EBADF


@pytest.mark.parametrize("stream", [0, 1], ids=["output", "errors"])
def test_large_write_is_whole_after_a_silent_helper_has_set_o_nonblock(connect, tmp_path, stream):
    descriptor = (pipe := connect()).write_fds[stream]
    os.set_blocking(descriptor, False)
    eventually(lambda: os.get_blocking(descriptor), "the cleared flag")
    os.write(descriptor, output := b"row\n" * 5_000_000)
    pipe.drain()
    assert ((tmp_path / "log").read_bytes() == output, pipe.may_have_refused) == (True, False)


def test_stalled_disk_holds_up_neither_a_burst_nor_the_clearing_of_o_nonblock(connect, tmp_path):
    descriptor = (pipe := connect()).write_fds[0]
    with pipe._writing:
        os.write(descriptor, output := b"row\n" * (output_pipe._MAX_BACKLOG_BYTES // 4))
        os.set_blocking(descriptor, False)
        eventually(lambda: os.get_blocking(descriptor), "the cleared flag")
    pipe.drain()
    assert (tmp_path / "log").stat().st_size == len(output)


def test_refused_write_is_noticed(connect):
    descriptor = (pipe := connect()).write_fds[0]
    with pipe._changed:
        os.set_blocking(descriptor, False)
        assert os.write(descriptor, bytes(2 * LARGE_PIPE_BYTES)) <= LARGE_PIPE_BYTES
    eventually(lambda: pipe.may_have_refused, "the notice")


@linux_only
def test_o_nonblock_on_standard_error_leaves_standard_output_alone(connect):
    output, errors = (pipe := connect()).write_fds
    with pipe._changed:
        os.set_blocking(errors, False)
        assert os.get_blocking(output)


@linux_only
def test_long_lines_of_several_processes_stay_whole_despite_signals(connect, tmp_path):
    program = (
        "import signal, sys; signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(0, 0.0002, 0.0002);"
        "sys.stdout.write(sys.argv[1] * 200_000 + chr(10)); signal.setitimer(0, 0)"
    )
    pipe = connect()
    with pipe._changed:
        writers = [
            subprocess.Popen([sys.executable, "-Suc", program, name], stdout=pipe.write_fds[0]) for name in "abcd"
        ]
        assert [writer.wait(PATIENCE) for writer in writers] == [0] * 4
    pipe.drain()
    assert sorted((tmp_path / "log").read_text().split()) == [name * 200_000 for name in "abcd"]


@linux_only
def test_large_pipes_take_only_a_share_of_the_users_limit(connect, monkeypatch):
    def is_large(pipe):
        return fcntl.fcntl(pipe.write_fds[0], fcntl.F_GETPIPE_SZ) == LARGE_PIPE_BYTES

    settings = {"pipe-user-pages-soft": 8 * LARGE_PIPE_BYTES // mmap.PAGESIZE, "pipe-max-size": LARGE_PIPE_BYTES}
    monkeypatch.setattr(large_pipes, "_read_setting", settings.get)
    with open(os.devnull, "wb") as null:  # noqa: PTH123
        LogPipe(null.fileno()).close()
    pipes = [connect() for _ in range(4)]
    assert list(map(is_large, pipes)) == [True, True, False, False]

    for pipe in pipes[2:]:
        os.set_blocking(pipe.write_fds[0], False)
        eventually(lambda pipe=pipe: os.get_blocking(pipe.write_fds[0]), "the cleared flag")
        pipe.drain()
    assert list(map(is_large, pipes)) == [True, True, True, False]

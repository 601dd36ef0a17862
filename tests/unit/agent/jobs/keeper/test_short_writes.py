"""A job's Python completes its writes, and is otherwise as it would be without shoal's `sitecustomize`."""

import ast
import os
import subprocess
import sys
from pathlib import Path

import pytest
from shoal.agent.jobs.keeper.python_startup import sitecustomize
from shoal.agent.jobs.keeper.short_writes import variables_for_whole_writes
from shoal.agent.jobs.model.spec import CopyLaunch

from tests.deadlines import PATIENCE

# Set the variable to try another Python that jobs may use.
PYTHON = os.environ.get("SHOAL_TEST_JOB_PYTHON", sys.executable)
UNBUFFERED = {b"PYTHONUNBUFFERED": b"1", b"PATH": b"/usr/bin:/bin"}
# The job reads its own pipe only after a signal has interrupted the write, so the write is short in every run.
INTERRUPTED = """
import array, os, signal, sys, threading
result, (read_fd, write_fd), interrupted = os.dup(1), os.pipe(), threading.Event()
os.dup2(write_fd, 1), os.dup2(write_fd, 2), os.close(write_fd)
signal.signal(signal.SIGUSR1, lambda *_: interrupted.set())

def read():
    count = len(os.read(read_fd, 1))
    signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
    interrupted.wait()
    count += sum(map(len, iter(lambda: os.read(read_fd, 1 << 16), b"")))
    os.write(result, b"%d" % count)

threading.Thread(target=read).start()
{}
os.close(1), os.close(2)
"""
NON_BLOCKING = """
import os, sys
os.dup2(os.pipe()[1], 1), os.set_blocking(1, False)
print(0 < sys.stdout.buffer.write(bytes(1 << 22)) < 1 << 22, sys.stdout.buffer.write(b"x"), file=sys.stderr)
"""
SURROUNDINGS = """
import os, sys
print(sorted(os.environ.items()), sys.path, sorted(sys.modules), sorted(sys.path_importer_cache))
print(getattr(sys.modules.get("sitecustomize"), "__file__", None))
print(sys.stdout is sys.__stdout__, sys.stdout, sys.stdout.buffer)
"""


def variables_for(words, environment=UNBUFFERED):
    return variables_for_whole_writes(CopyLaunch(arguments=list(map(os.fsencode, words)), directory=b"/"), environment)


def run(program, *, as_job, **variables):
    words = [PYTHON, "-B", "-c", program]
    environment = UNBUFFERED | {os.fsencode(name): os.fsencode(value) for name, value in variables.items()}
    if as_job:
        environment |= variables_for(words, environment)
    done = subprocess.run(words, env=environment, capture_output=True, text=True, timeout=PATIENCE, check=False)
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize(
    "write",
    [
        'print("x" * 3_999_999)',
        'sys.stderr.write("x" * 4_000_000)',
        'assert sys.stdout.buffer.write(array.array("d", bytes(4_000_000))) == 4_000_000',
    ],
)
def test_interrupted_write_is_completed(write):
    assert run(INTERRUPTED.format(write), as_job=True) == (0, "4000000", "")


def test_python_alone_drops_the_rest():
    assert int(run(INTERRUPTED.format('print("x" * 3_999_999)'), as_job=False)[1]) < 4_000_000


@pytest.mark.parametrize("own_module", [None, "print('own')", "raise ValueError('own')", "import missing"])
@pytest.mark.parametrize("search_path", ["{}", "{}:", ":/nowhere:{}"])
def test_job_finds_its_own_search_path_and_sitecustomize(tmp_path, own_module, search_path):
    if own_module:
        (tmp_path / "sitecustomize.py").write_text(own_module)
    variables = {"PYTHONPATH": search_path.format(tmp_path)}
    assert run(SURROUNDINGS, as_job=True, **variables) == run(SURROUNDINGS, as_job=False, **variables)


@pytest.mark.parametrize(
    "program",
    [
        SURROUNDINGS,
        "import os; print('no newline', end=''); os.kill(os.getpid(), 9)",
        "import io, sys; sys.stdout = io.TextIOWrapper(sys.stdout.detach(), 'utf-8'); print('wrapped')",
        "import io, sys; file = io.BufferedWriter(sys.stdout.buffer); file.write(b'buffered'); file.flush()",
        "import sys; sys.stdout.reconfigure(line_buffering=True); print(sys.stdout.buffer.write(b''))",
        "class Late:\n def __del__(self): print('at exit')\nimport sys; sys.late = late = Late()",
        NON_BLOCKING,
        "import sys; sys.stdout.close()\ntry: print()\nexcept ValueError as error: sys.exit(str(error))",
    ],
    ids=["surroundings", "killed", "detached", "buffered", "empty", "at exit", "non-blocking", "closed"],
)
def test_job_behaves_as_without_the_module(program):
    with_module = run(program, as_job=True)
    assert with_module == run(program, as_job=False)
    assert "Traceback" not in with_module[2]


@pytest.mark.parametrize(
    ("line", "is_changed"),
    [
        ("python3.9 -u -W ignore train.py -S", True),
        ("/venv/bin/python -m train -I", True),
        ("#!/venv/bin/python3", True),
        ("#!/usr/bin/env -S python -u", True),
        ("#!/usr/bin/python3 -sE", False),
        ("#!/bin/sh", False),
        ("python -X dev -uI train.py", False),
        ("python -S train.py", False),
        ("sh train.sh", False),
        ("env PYTHONPATH=src python train.py", False),
        ("python-tool", False),
    ],
)
def test_only_a_python_that_removes_the_entry_again_gets_it(tmp_path, line, is_changed):
    words = line.split()
    if line.startswith("#!"):
        words = [tmp_path / "python", "-E"]
        words[0].write_text(line + "\n")
        words[0].chmod(0o755)
    environment = {b"PYTHONUNBUFFERED": b"1"}
    assert bool(variables_for(words, environment)) == is_changed
    assert not variables_for(words, {b"PYTHONUNBUFFERED": b""})


def test_old_pythons_can_compile_the_module():
    source = Path(sitecustomize.__file__).read_text()
    ast.parse(source, feature_version=(3, 6))
    assert "__future__" not in source
    # `python` may be Python 2, which has no annotations.
    assert not any(
        getattr(node, field, None) for node in ast.walk(ast.parse(source)) for field in ("annotation", "returns")
    )

import errno
import os
import signal
import sys
import time
from pathlib import Path

import pytest
from shoal.capabilities.probes.access.programs import run

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="programs are run on POSIX systems only")


@pytest.fixture(autouse=True, params=[False, True], ids=["direct", "in a shell"])
def _either_way(request, monkeypatch):
    monkeypatch.setattr(
        "shoal.capabilities.probes.access.programs._needs_shell_to_get_exit_status", lambda: request.param
    )


def python(code, **limits):
    return run((sys.executable, "-c", code), **limits)


def test_run_returns_exit_code_stdout_and_stderr():
    answer = python("import sys; print('out'); print('err', file=sys.stderr); sys.exit(3)")
    assert (answer.code, answer.output, answer.errors) == (3, "out\n", "err\n")


def test_program_runs_with_empty_stdin_a_clean_environment_and_no_shell_expansion(monkeypatch):
    monkeypatch.setenv("SECRET", "x")
    answer = run(("/bin/sh", "-c", 'cat; echo "$SECRET;$LC_ALL"; pwd', "$(touch /tmp/never)"))
    assert answer.output == ";C\n/\n"


def test_invalid_utf_8_output_is_decoded_with_replacement_characters():
    assert python("import os; os.write(1, b'\\xff\\x00a')").output == "\ufffd\0a"


def test_slow_program_with_a_child_raises_timeout_error_promptly():
    started = time.monotonic()
    code = (
        "import subprocess, sys; print(subprocess.Popen(['sleep', '60']).pid, flush=True); import time; time.sleep(60)"
    )
    with pytest.raises(TimeoutError):
        python(code, seconds=0.3)
    assert time.monotonic() - started < 5


@pytest.mark.parametrize("output", ["", ">/dev/null 2>&1"])
def test_leftover_background_child_is_killed_without_delaying_the_result(output):
    started = time.monotonic()
    answer = run(("/bin/sh", "-c", f"sleep 60 {output} & echo $!; exit 3"), seconds=5)
    assert time.monotonic() - started < 3
    assert answer.code == 3
    gone = time.monotonic() + 5
    while _runs(int(answer.output)) and time.monotonic() < gone:
        time.sleep(0.01)
    assert not _runs(int(answer.output))


@pytest.mark.skipif(sys.platform != "linux", reason="who holds a pipe is found in /proc")
@pytest.mark.parametrize("work", ["sleep 60", "while :; do echo y=2; sleep 0.05; done", "sleep 0.4; yes"])
def test_setsid_child_that_holds_stdout_open_is_killed(work):
    started = time.monotonic()
    answer = run(("/bin/sh", "-c", f"setsid sh -c 'echo $$; {work}' & sleep 0.2; echo x=1"), seconds=5)
    assert time.monotonic() - started < 3
    child, *lines = answer.output.split()
    assert "x=1" in lines
    gone = time.monotonic() + 5
    while _runs(int(child)) and time.monotonic() < gone:
        time.sleep(0.01)
    assert not _runs(int(child))


@pytest.mark.skipif(sys.platform != "linux", reason="who holds a pipe is found in /proc")
def test_detached_daemon_with_redirected_output_survives_the_program():
    answer = run(("/bin/sh", "-c", "setsid sleep 60 >/dev/null 2>&1 & echo $!; sleep 0.2"), seconds=5)
    service = int(answer.output)
    assert _runs(service)
    os.kill(service, signal.SIGKILL)


def test_output_flood_from_a_child_after_the_program_exits_is_ignored():
    answer = run(("/bin/sh", "-c", "echo x=1; (sleep 0.1; yes) & exit 0"), seconds=5)
    assert answer.output == "x=1\n"


def test_program_that_closes_its_output_but_keeps_running_times_out():
    with pytest.raises(TimeoutError):
        run(("/bin/sh", "-c", "exec >&- 2>&-; sleep 60"), seconds=0.3)


def _runs(pid):
    """Returns True when a process exists and is not a zombie, because its new parent may reap it late."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False


def test_output_over_the_limit_raises_oserror():
    with pytest.raises(OSError, match="more than 1000 bytes"):
        python("print('x' * 100000)", limit=1000)


def test_missing_program_raises_file_not_found():
    with pytest.raises(FileNotFoundError):
        run(("/no/such/program",))


@pytest.mark.parametrize(
    ("text", "mode", "number"),
    [
        ("echo a=1", 0o755, errno.ENOEXEC),
        ("", 0o755, errno.ENOEXEC),
        ("\x7fELF\0\0\0", 0o755, errno.ENOEXEC),
        ("#!/bin/sh\n", 0o644, errno.EACCES),
        ("#!/no/shell\n", 0o755, errno.ENOENT),
    ],
)
def test_file_that_cannot_be_executed_raises_oserror_with_the_cause(tmp_path, text, mode, number):
    (path := tmp_path / "hook").write_text(text)
    path.chmod(mode)
    with pytest.raises(OSError, match=os.strerror(number)):
        run((str(path),))


def test_missing_command_inside_a_script_returns_exit_code_127():
    assert run(("/bin/sh", "-c", "no-such-command")).code == 127


@pytest.mark.parametrize("name", ["TERM", "USR1", "ALRM"])
def test_exit_status_is_correct_when_a_program_signals_its_own_process_group(name):
    assert run(("/bin/sh", "-c", f"trap '' {name}; kill -{name} 0; exit 4")).code == 4
    assert run(("/bin/sh", "-c", "kill -KILL 0")).code == -signal.SIGKILL


@pytest.mark.skipif(not hasattr(os, "geteuid") or os.geteuid() != 0, reason="only root can give its privileges away")
def test_program_run_as_unprivileged_by_root_has_neither_the_root_user_nor_the_root_group():
    answer = run(("/usr/bin/id", "-u"), unprivileged=True)
    assert int(answer.output) not in (0, os.getuid())
    groups = run(("/usr/bin/id", "-G"), unprivileged=True)
    assert "0" not in groups.output.split()

"""Programs that a probe runs inside a host that forks, or that reaps all its children."""

import subprocess
import sys
import textwrap

import pytest

from tests.deadlines import PATIENCE

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the holders of a pipe are found in /proc")

HEAD = f"""
import os, signal, socket, subprocess, sys, threading, time
from shoal.capabilities.probes.access import fork_delays, programs
fork_delays.PROGRAM_STARTS.seconds = PATIENCE = {PATIENCE}
"""


def host(body, *arguments):
    command = [sys.executable, "-W", "ignore", "-c", HEAD + textwrap.dedent(body), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=2 * PATIENCE, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize("kind", ["worker", "grandchild", "daemon", "without readers", "inheritable"])
def test_cleanup_spares_a_fork_of_the_host_process_that_inherited_the_programs_pipes(kind):
    """The fork happens once the pipes exist, as when C code forks without Python's hooks."""
    body = """
        ours, theirs = socket.socketpair()
        execute = subprocess.Popen._execute_child

        def fork_and_execute(program, *arguments):
            if os.fork() == 0:
                ours.close()
                if sys.argv[1] == "daemon":
                    os.setsid()
                    os.fork() and os._exit(0)
                elif sys.argv[1] == "grandchild" and os.fork():
                    os.wait(), os._exit(0)
                elif sys.argv[1] == "without readers":
                    program.stdout.close(), program.stderr.close()
                elif sys.argv[1] == "inheritable":
                    for number in os.listdir("/proc/self/fd"):
                        if os.path.exists(f"/proc/self/fd/{number}"):
                            os.set_inheritable(int(number), True)
                theirs.send(b"ready"), theirs.recv(1), theirs.send(b"alive"), os._exit(0)
            theirs.close(), ours.recv(5)
            execute(program, *arguments)

        subprocess.Popen._execute_child = fork_and_execute
        answer = programs.run(["/bin/echo", "a=1"], seconds=PATIENCE)
        ours.send(b"?")
        print(answer.code, answer.output.strip(), ours.recv(5).decode())
    """
    assert host(body, kind) == "0 a=1 alive\n"


def test_concurrent_fork_in_the_host_process_does_not_block_running_a_program():
    """The start pauses after it has made the pipe on which `Popen` waits for the exec."""
    body = """
        is_starting, has_forked, answers = threading.Event(), threading.Event(), []
        close_ends = subprocess.Popen._close_pipe_fds

        def is_fork_waiting():
            frame = sys._current_frames()[threading.main_thread().ident]
            return frame.f_code.co_name == "wait" and frame.f_back.f_back.f_code.co_name == "wait_for_event"

        def pause(*arguments):
            is_starting.set()
            while not has_forked.wait(0.01) and not is_fork_waiting():
                pass
            close_ends(*arguments)

        subprocess.Popen._close_pipe_fds = pause
        probe = threading.Thread(target=lambda: answers.append(programs.run(["/bin/echo", "a=1"], seconds=PATIENCE)))
        probe.start(), is_starting.wait()
        worker = os.fork() or signal.pause()
        has_forked.set(), probe.join(PATIENCE)
        print([answer.output for answer in answers])
        os.kill(worker, signal.SIGKILL)
    """
    assert host(body) == "['a=1\\n']\n"


REAPERS = {
    "ignores": "signal.signal(signal.SIGCHLD, signal.SIG_IGN)",
    "handler": "signal.signal(signal.SIGCHLD, reap)",
    "C code": "import ctypes; ctypes.CDLL(None).signal(signal.SIGCHLD, ctypes.c_void_p(signal.SIG_IGN))",
    "gevent": "from gevent import monkey; monkey.patch_all()",
}


@pytest.mark.parametrize("reaper", REAPERS)
def test_exit_code_is_reported_even_if_the_host_process_reaps_all_children(reaper):
    body = """
        def reap(*_):
            try:
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
            except ChildProcessError:
                pass

        exec(sys.argv[1])
        socket.setdefaulttimeout(0.001)
        for code in 3, 0, 1:
            answer = programs.run(["/bin/sh", "-c", f"echo a=1; exit {code}"], seconds=PATIENCE)
            print(answer.code, answer.output, end="")
    """
    assert host(body, REAPERS[reaper]) == "3 a=1\n0 a=1\n1 a=1\n"


@pytest.mark.parametrize("reaper", ["ignores", "C code"])
@pytest.mark.parametrize("wrapper", ["", "timeout 600"], ids=["plain", "in a new group"])
def test_children_of_a_program_are_killed_even_if_the_host_process_reaps_all_children(reaper, wrapper, tmp_path):
    """Each child holds the FIFO open, so reading the FIFO ends only when all children have ended."""
    body = """
        exec(sys.argv[1])
        os.mkfifo(sys.argv[3])
        fifo = os.open(sys.argv[3], os.O_RDONLY | os.O_NONBLOCK)
        script = 'exec >"$0" 2>&1; sleep 600 & echo started'
        programs.run([*sys.argv[2].split(), "/bin/sh", "-c", script, sys.argv[3]], seconds=PATIENCE)
        os.set_blocking(fifo, True)
        print(open(fifo).read().split()[0])
    """
    assert host(body, REAPERS[reaper], wrapper, str(tmp_path / "fifo")) == "started\n"


@pytest.mark.parametrize("reaper", ["pass", REAPERS["ignores"], REAPERS["C code"]], ids=["none", "ignores", "C code"])
def test_daemon_in_its_own_process_group_survives_the_program_that_started_it(reaper, tmp_path):
    """The service says through a FIFO that it has started, and answers a question after the program has ended."""
    body = """
        exec(sys.argv[1])
        os.chdir(sys.argv[2])
        for name in "ready", "asked", "answer":
            os.mkfifo(name)
        asked, answer = os.open("asked", os.O_RDWR), os.open("answer", os.O_RDWR)
        service = "echo >ready; read word <asked; echo $word >answer"
        script = 'cd "$0"; [ -e started ] && exit; : >started; timeout 60 sh -c "$1" >/dev/null 2>&1 & read _ <ready'
        programs.run(["/bin/sh", "-c", script, sys.argv[2], service], seconds=PATIENCE)
        os.write(asked, b"alive\\n")
        signal.alarm(int(PATIENCE))
        print(os.read(answer, 5).decode())
    """
    assert host(body, reaper, str(tmp_path)) == "alive\n"


def test_wrapper_shell_exits_although_a_fork_of_the_host_process_is_still_running():
    """A host that daemonizes during a detection never closes the program."""
    body = """
        from shoal.capabilities.probes.access.running_programs import ProgramInShell

        program = ProgramInShell(["/bin/echo"], unprivileged=False)
        program.streams[0].read()
        daemon = os.fork() or signal.pause()
        program._report_socket.close()
        try:
            print(os.waitpid(program._child.pid, 0)[0] == program._child.pid)
        finally:
            os.kill(daemon, signal.SIGKILL)
    """
    assert host(body) == "True\n"

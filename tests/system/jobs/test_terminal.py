"""`shoal exec` under an interactive bash: the terminal, Ctrl-C, Ctrl-Z, `fg`, the background and pipelines."""

import shlex
import sys
import termios

# Prints its terminal's size at each SIGWINCH, and each line of input. It is no shell script, because dash hangs if
# Ctrl-Z stops its child between vfork and exec, and can miss a trap that comes just before `read`.
ECHO = """
import os, signal, sys, threading
def sizes():
    while True:
        os.write(1, b"[%d %d]\\n" % os.get_terminal_size()[::-1])
        signal.sigwait([signal.SIGWINCH])
signal.signal(signal.SIGINT, signal.SIG_DFL)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGWINCH])
threading.Thread(target=sizes).start()
for line in sys.stdin.buffer:
    os.write(1, b"<%s>\\n" % line.strip())
"""


def start_echo(shell, lab, node):
    (lab.directory / "echo.py").write_text(ECHO)
    return shell.type(f"shoal exec --on {node} --gpus 1 -- {sys.executable} echo.py\n", r"\[30 200\]")


def test_each_terminal_resize_is_signalled_to_the_command_once(shell, lab, node):
    start_echo(shell, lab, node)
    for rows in range(31, 61):
        termios.tcsetwinsize(shell.master, (rows, 201))
        assert "[" not in shell.expect(rf"\[{rows} 201\]").removesuffix(f"[{rows} 201]")
        assert "[" not in shell.type("line\n", "<line>")
    shell.type("\x03", shell.PROMPT)


def test_command_reads_from_the_terminal_and_supports_ctrl_z_and_fg(shell, lab, node):
    modes = termios.tcgetattr(shell.master)
    assert f"shoal: on {node} with " in start_echo(shell, lab, node)
    shell.type("one\n", "<one>")
    shell.type("\x1a", f"Stopped(?s:.*){shell.PROMPT}")
    shell.type("fg\n", "echo.py\r\n")
    shell.type("two\n", "<two>")
    shell.type("\x03", shell.PROMPT)
    shell.type("echo code=$?\n", "code=130")
    assert termios.tcgetattr(shell.master) == modes


def test_ctrl_c_aborts_a_shell_loop_of_exec_commands(shell, node):
    shell.type(f"for i in 1 2; do shoal exec --on {node} sh -c 'echo run$0; exec sleep 300' $i; done\n", "run1")
    assert "run2" not in shell.type("\x03", shell.PROMPT)


def test_exec_in_a_pipeline_leaves_the_terminal_to_the_other_program(shell, lab):
    reader = '(read -r first; echo "[$first]"; read -r line </dev/tty; echo "<$line>"; exec cat)'
    shell.type(f"shoal exec --on home sh -c 'echo started; exec sleep 300' | {reader}\n", r"\[started\]")
    shell.type("typed\n", "<typed>")
    shell.type("\x1a", f"Stopped(?s:.*){shell.PROMPT}")
    shell.type("kill -INT %1; fg\n", shell.PROMPT)


def test_a_job_in_the_background_runs_and_gets_input_after_fg(shell, node):
    script = 'echo be""gun; read -r line; echo "<$line>"'
    shell.type(f"shoal exec --on {node} sh -c '{script}' &\n", "begun")
    if node == "home":
        shell.expect("Stopped")
    shell.type("fg\n", "line>\"'\r\n")
    shell.type("late\n", "<late>")


def test_in_a_script_the_command_gets_the_terminal_when_it_reads(shell):
    inner = f"{sys.executable} -m shoal.agent.cli exec --on home sh -c 'echo be\"\"gun; exec sed s/a/b/\\;q'"
    shell.type(shlex.join(["sh", "-c", f"{inner}; sed 's/x/y/;q'"]) + "\n", "begun")
    shell.type("aa\n", "ba")
    shell.type("xx\n", "yx")


def test_claim_wait_shows_the_awaited_resources_and_the_elapsed_time(shell, lab, eventually):
    lab.start("--on", "home", "--gpus", "2", "sh", "-c", "echo ready; cat").stdout.readline()
    shell.type("shoal claim --anywhere --require node.name=home --gpus 1 --wait\n", r"\[0:01\] waiting for .*GPU")
    shell.type("\x03", shell.PROMPT)
    eventually(lambda: lab.home.call("claims", {"all": True})["waiters"] == [], "an empty line")
    assert len(lab.claims()) == 1


def test_claims_table_shows_gpu_uuids_only_when_piped_or_in_wide_format(shell, lab):
    claim = lab.home.call("claim", {"claim_id": "a", "gpus": 1})
    for command in ("shoal claims", "shoal claims --all"):
        tables = (shell.type(f"{command} {more}\n", shell.PROMPT) for more in ("", "-o wide", "| cat"))
        assert [claim["gpu_ids"][0] in table for table in tables] == [False, True, True]
    lab.home.call("release", {"claim_id": "a"})

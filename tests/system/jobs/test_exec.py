"""`shoal exec` runs a command as if it had been called directly, and never without its claim."""

import json
import os
import signal
import subprocess
import sys
from collections import Counter

import pytest
from shoal.agent.jobs.model.keeper_messages import LEFTOVER_PROCESSES_WARNING

ODD = ["a b", "", "'", '"', "$(touch pwned)", "`touch pwned`", "-o", "json", "--", "\\", "*", "\n", "ü", "\udcff", "!"]
REPORT = "import json, os, sys; print(json.dumps([sys.argv[1:], os.getcwd(), dict(os.environ), sys.stdin.read()]))"
# The fork server imports this module. Its slow exit stands for that of PyTorch.
SLOW_FORK_SERVER = """
import atexit, multiprocessing, os, sys, time
if __name__ == "__main__":
    multiprocessing.set_start_method("forkserver")
    child = multiprocessing.Process(target=time.sleep, args=[60 if "leave" in sys.argv else 0])
    child.start()
    if "leave" in sys.argv:
        os._exit(0)
else:
    atexit.register(time.sleep, 60)
"""


def test_exec_passes_arguments_working_directory_environment_and_stdin_to_the_command(lab, node):
    directory = lab.directory / f"-{node} 'a' \"b\" $(touch pwned)"
    directory.mkdir()
    variables = {"MINE": "a 'b'\n$c", "HIP_VISIBLE_DEVICES": "7", "SHOAL_RANK": "3"}
    words = ("--on", node, "--gpus", "1", "--cpus", "3", "--", sys.executable, "-Sc", REPORT, *ODD)
    code, out, err = lab.run(*words, cwd=directory, variables=variables, data=b"input")
    assert (code, err) == (0, b"")
    arguments, cwd, seen, data = json.loads(out)
    assert (arguments, cwd, data) == (ODD, str(directory), "input")
    assert (seen["SHOAL_NODE"], seen["OMP_NUM_THREADS"], seen["MINE"]) == (node, "3", variables["MINE"])
    assert seen["CUDA_VISIBLE_DEVICES"] in ("0", "1")
    assert not {"HIP_VISIBLE_DEVICES", "SHOAL_RANK"} & seen.keys()
    assert (seen["HOME"] == "/nowhere") == (node == "away")
    assert lab.claims() == []
    assert list(lab.directory.rglob("pwned")) == []


@pytest.mark.parametrize(("script", "expected"), [("exit 255", 255), ("kill -9 $$", 137)])
def test_exec_returns_the_exit_code_of_the_command(lab, node, script, expected):
    assert lab.run("--on", node, "sh", "-c", f"echo out; echo err >&2; {script}") == (expected, b"out\n", b"err\n")


def test_exec_error_names_the_missing_program(lab, node):
    message = f"shoal: cannot run 'no such' on {node}: command not found; for a line of shell, write sh -c '...'\n"
    assert lab.run("--on", node, "--", "no such") == (127, b"", message.encode())


def test_exec_passes_large_binary_data_through_stdin_and_stdout(lab):
    data = os.urandom(5 << 20)
    assert lab.run("--on", "away", "cat", data=data) == (0, data, b"")


def test_stdout_and_stderr_redirected_to_one_file_keep_their_order(lab):
    script = "for i in $(seq 200); do echo $i; echo $i >&2; done"
    _, out, _ = lab.run("--on", "away", "sh", "-c", script, stderr=subprocess.STDOUT)
    assert out.split() == [b"%d" % (number // 2) for number in range(2, 402)]


@pytest.mark.parametrize("errors", [subprocess.PIPE, subprocess.STDOUT], ids=["apart", "together"])
def test_remote_output_is_whole_after_a_helper_has_made_it_non_blocking(lab, errors):
    program = (
        "import os, time; os.set_blocking(1, False)\n"
        "for _ in range(2000): os.get_blocking(1) or time.sleep(0.01)\n"
        "os.write(1, bytes(20_000_000))"
    )
    code, out, err = lab.run("--on", "away", "--", sys.executable, "-Sc", program, stderr=errors)
    assert (code, len(out), err or b"") == (0, 20_000_000, b"")


def test_exec_warns_if_remote_output_was_refused(lab):
    program = (
        "import os, select, time\n"
        "for _ in range(500):\n"  # Nobody reads yet, so everything on the way fills up.
        "    while select.select([], [1], [], 0)[1]: os.write(1, bytes(4096))\n"
        "    os.set_blocking(1, False); time.sleep(0.2)\n"
        "    if not select.select([], [1], [], 0)[1]: break\n"
        "os.write(2, b'full\\n')"
    )
    process = lab.start("--on", "away", "--", sys.executable, "-Sc", program)
    assert process.stderr.readline() == b"full\n"
    assert b"the output may be incomplete" in process.communicate(timeout=45)[1]


def test_lines_of_remote_copies_stay_whole_in_a_pipe(lab):
    program = "import os\nfor _ in range(30_000): os.write(1, os.environb[b'SHOAL_RANK'] * 60 + b'\\n')"
    code, out, _ = lab.run("--on", "away", "--copies", "3", "--", sys.executable, "-Sc", program)
    assert (code, Counter(out.split())) == (0, {rank * 60: 30_000 for rank in (b"0", b"1", b"2")})


def test_closing_the_stdout_of_exec_kills_the_command_with_sigpipe(lab, node):
    process = lab.start("--on", node, "yes")
    process.stdout.readline()
    process.stdout.close()
    assert process.wait(45) == 128 + signal.SIGPIPE


def test_exec_fails_when_its_stdout_is_on_a_full_disk(lab):
    with open("/dev/full", "wb") as full:  # noqa: PTH123
        code, _, err = lab.run("--on", "away", "echo", "result", stdout=full)
    assert (code, err) == (1, b"shoal: cannot write the command's output: No space left on device\n")


def test_signals_reach_the_command_once_even_while_its_stdin_is_backed_up(lab, node):
    script = "trap 'echo usr1' USR1; trap 'echo int' INT; trap 'exit 7' TERM; echo ready; while :; do sleep 0.05; done"
    with open("/dev/zero", "rb") as endless:  # noqa: PTH123
        process = lab.start("--on", node, "sh", "-c", script, stdin=endless)
    assert process.stdout.readline() == b"ready\n"
    for number, word in ((signal.SIGUSR1, b"usr1\n"), (signal.SIGINT, b"int\n")):
        os.killpg(process.pid, number)
        assert process.stdout.readline() == word
    process.terminate()
    assert (process.stdout.read(), process.wait(45)) == (b"", 7)


@pytest.mark.parametrize("leaves_child", [False, True])
def test_a_fork_server_that_is_slow_to_exit_is_no_leftover_process(lab, tmp_path, leaves_child):
    (tmp_path / "program.py").write_text(SLOW_FORK_SERVER)
    code, _, err = lab.run("--on", "home", sys.executable, "program.py", *["leave"] * leaves_child, cwd=tmp_path)
    assert (code, LEFTOVER_PROCESSES_WARNING.encode() in err) == (0, leaves_child)


def test_leftover_child_processes_are_stopped_before_the_claim_is_released(lab):
    family = lab.family("--on", "home")
    assert family.finish() == (0, b"got line\n", f"shoal: warning: {LEFTOVER_PROCESSES_WARNING}\n".encode())
    assert (family.alive(), lab.claims()) == ([], [])


@pytest.mark.parametrize(
    ("node", "victim"), [("home", "exec"), ("home", "group of exec"), ("away", "group of exec"), ("away", "relay")]
)
def test_command_is_stopped_before_its_claim_is_released_when_exec_gets_sigkill(lab, node, victim, eventually):
    family = lab.family("--on", node, "--grace", "1", stubborn=victim == "exec")
    pid = {"exec": family.exec.pid, "group of exec": -family.exec.pid}.get(victim) or family.keeper.ppid()
    os.kill(pid, signal.SIGKILL)
    eventually(lambda: lab.claims() == [], "the release")
    assert family.alive() == []


def test_exec_stops_the_command_when_the_process_that_holds_its_claim_is_killed(lab, node):
    family = lab.family("--on", node, stubborn=True)
    family.keeper.kill()
    assert family.exec.wait(45) == 75
    assert family.exec.stderr.read() == f"shoal: the process that held the claim on {node} was killed\n".encode()
    assert family.alive() == []


def test_process_group_of_the_command_dies_even_if_no_shoal_process_can_stop_it(lab, eventually):
    family = lab.family("--on", "home", stubborn=True)
    family.exec.send_signal(signal.SIGSTOP)
    family.keeper.kill()
    eventually(lambda: family.alive() == family.command[2:], "the end of the process group")


def test_command_gets_sigterm_and_then_sigkill_when_its_claim_is_lost(lab, node):
    script = "trap 'echo term' TERM; echo $SHOAL_CLAIM; while :; do sleep 0.05; done 2>/dev/null"
    process = lab.start("--on", node, "--ttl", "6", "sh", "-c", script)
    claim_id = process.stdout.readline().decode().strip()
    (claim,) = lab.claims()
    lab.home.call("release", {"claim_id": claim_id, "node": node, "fence": claim["fence"]})
    out, err = process.communicate(timeout=45)
    assert (process.returncode, out) == (75, b"term\n")
    assert err.startswith(f"shoal: the claim on {node} was lost, so the command was ended: ".encode())


def test_agent_restarts_do_not_disturb_running_or_waiting_commands(make_lab, eventually):
    with make_lab() as lab:
        families = [lab.family("--on", node, "--gpus", "2") for node in ("home", "away")]
        waiter = lab.start("--on", "away", "--gpus", "1", "--wait", "echo", "served")
        assert waiter.stderr.readline().startswith(b"shoal: waiting for ")
        lab.away.stop()
        lab.home.kill()
        for agent in (lab.home.start(), lab.away.start()):
            agent.ready()
        assert [claim["claim_id"] for claim in lab.claims()] == [family.claim for family in families]
        assert [len(family.alive()) for family in families] == [3, 3]
        assert waiter.poll() is None
        for family in families:
            family.exec.stdin.write(b"line\n")
            family.exec.stdin.flush()
        assert [family.exec.wait(45) for family in families] == [0, 0]
        assert waiter.communicate(timeout=45)[0] == b"served\n"
        eventually(lambda: lab.claims() == [], "the release")


def test_command_is_stopped_at_lease_expiry_when_its_agent_hangs(lab):
    family = lab.family("--on", "home", "--ttl", "3", stubborn=True)
    lab.home.send(signal.SIGSTOP)
    try:
        family.command[0].wait(45)
    finally:
        lab.home.send(signal.SIGCONT)
    assert family.exec.wait(45) == 75
    assert b"without a renewal" in family.exec.stderr.read()
    assert family.alive() == []


def test_each_copy_of_a_gang_job_gets_its_rank_and_a_different_gpu(lab):
    script = 'echo "$SHOAL_RANK $SHOAL_WORLD_SIZE $SHOAL_HOSTS $SHOAL_NODE $CUDA_VISIBLE_DEVICES [$(cat)]"'
    code, out, err = lab.run("--gpus", "1", "--copies", "4", "sh", "-c", script, data=b"in")
    assert (code, err) == (0, b"")
    rows = sorted(line.split() for line in out.decode().splitlines())
    assert [row[:2] + row[5:] for row in rows] == [[str(rank), "4", "[]" if rank else "[in]"] for rank in range(4)]
    assert {row[2] for row in rows} == {",".join(row[3] for row in rows)}
    assert len({(row[3], row[4]) for row in rows}) == 4


def test_failure_of_one_copy_stops_the_other_copies_of_a_gang_job(lab):
    script = '[ "$SHOAL_RANK" = 2 ] && exit 9; exec sleep 300'
    code, _, err = lab.run("--gpus", "1", "--copies", "4", "sh", "-c", script)
    assert code == 9
    assert err.startswith(b"shoal: copy 2 on ")
    assert lab.claims() == []


def test_a_node_that_ssh_cannot_reach_is_skipped_before_any_copy_starts(lab):
    words = ("--gpus", "1", "--copies", "2", "--strategy", "spread", "sh", "-c", "echo $SHOAL_NODE")
    code, out, err = lab.run(*words, variables={"UNREACHABLE": "away"})
    assert (code, out) == (0, b"home\nhome\n")
    assert b"on away by ssh: ssh ended with 255: ssh: connect to host away port 22: No route to host" in err
    code, out, err = lab.run("--on", "away", "true", variables={"UNREACHABLE": "away"})
    assert (code, out) == (3, b"")
    assert b"shoal: no other node fits; skipped: away" in err


def test_exec_wait_runs_after_a_release_and_leaves_the_wait_queue_on_ctrl_c(lab, eventually):
    def waiters():
        return lab.home.call("claims", {"all": True})["waiters"]

    holder = lab.start("--on", "away", "--gpus", "2", "sh", "-c", "echo ready; cat")
    holder.stdout.readline()
    code, _, err = lab.run("--on", "away", "--gpus", "1", "true")
    assert (code, b"add --wait" in err) == (3, True)
    assert lab.run("--on", "away", "--gpus", "1", "--wait=0.2s", "true")[0] == 3
    impatient, patient = (lab.start("--on", "away", "--gpus", "1", "--wait", "echo", "served") for _ in range(2))
    eventually(lambda: len(waiters()) == 2, "two waiters")
    impatient.send_signal(signal.SIGINT)
    assert impatient.wait(45) == -signal.SIGINT, "a shell leaves a loop only if the program died of the signal"
    eventually(lambda: len(waiters()) == 1, "one waiter")
    holder.communicate(timeout=45)
    assert patient.communicate(timeout=45)[0] == b"served\n"


def test_a_named_run_records_its_time_and_memory(lab):
    assert lab.run("--on", "away", "--name", "eats", sys.executable, "-Sc", "b'x' * (200 << 20)")[0] == 0
    (run,) = [row for row in lab.home.call("history")["history"] if row["workload_class"] == "eats"]
    assert (run["name"], run["success"], run["wall_ms"] > 0) == ("away", True, True)
    assert 200 <= run["peak_ram_mb"] < 300


def test_trainer_under_a_shell_script_gets_one_sigterm_and_time_to_save(lab):
    trainer = "trap 'trap - TERM; sleep 1.5; echo saved; exit' TERM; echo up; while :; do sleep 0.05; done 2>/dev/null"
    process = lab.start("--on", "home", "sh", "-c", 'sh -c "$0"; echo never', trainer)
    assert process.stdout.readline() == b"up\n"
    process.terminate()
    assert (process.stdout.read(), process.wait(45)) == (b"saved\n", 128 + signal.SIGTERM)


def test_suspended_exec_in_the_wait_queue_blocks_no_other_job_and_runs_after_sigcont(lab, eventually):
    lab.home.call("claim", {"claim_id": "first", "gpus": 2})
    stopped = lab.start("--on", "home", "--gpus", "2", "--wait", "--ttl", "2", "echo", "late")
    assert stopped.stderr.readline().startswith(b"shoal: waiting for ")
    stopped.send_signal(signal.SIGSTOP)
    lab.home.call("release", {"claim_id": "first"})
    assert lab.run("--on", "home", "--gpus", "1", "--wait", "true")[0] == 0
    stopped.send_signal(signal.SIGCONT)
    assert stopped.communicate(timeout=45)[0] == b"late\n"


def test_exec_warns_when_the_virtual_environment_is_missing_on_the_node(lab):
    code, out, err = lab.run("--on", "away", "echo", "ran", variables={"VIRTUAL_ENV": "/no/venv"})
    assert (code, out, err) == (0, b"ran\n", b"warning: the virtual environment /no/venv is missing on away\n")


@pytest.mark.parametrize("words", ["--wait true", "--wait 2 hours", "--wait 0:02", "--memory 512 MB", "away --gpus 1"])
def test_exec_refuses_a_stray_word_among_its_options_and_runs_nothing(lab, words):
    assert lab.run(*words.split(), "--", "echo", "ran")[:2] == (2, b"")


def engine(directory, name):
    (path := directory / name).write_text('#!/bin/sh\necho "GPUs: $CUDA_VISIBLE_DEVICES"\n')
    path.chmod(0o755)
    return str(path)


def test_ollama_with_a_model_too_large_for_any_node_runs_without_gpus_and_with_a_warning(lab):
    ollama = (engine(lab.directory, "ollama"), "run", "llama3.1:405b")
    code, out, err = lab.run(*ollama)
    assert (code, out, b"is not claimed" in err, b"short" in err) == (0, b"GPUs: \n", True, True)
    for words in (("--model", "llama3.1:405b"), ("--context", "8k"), ("--require", "cpu_count>99")):
        code, out, err = lab.run(*words, "--", *ollama)
        assert (code, out, b"all the same" in err) == (3, b"", False)


def test_vllm_with_cpu_offload_gets_a_gpu_when_the_model_flag_is_given(lab):
    vllm = (engine(lab.directory, "vllm"), "serve", "Qwen/Qwen3-14B", "--cpu-offload-gb", "12")
    assert lab.run(*vllm)[:2] == (3, b"")
    code, out, _ = lab.run("--model", "Qwen/Qwen3-14B", "--", *vllm)
    assert (code, b"0" in out) == (0, True)


def test_vllm_with_an_oversized_model_is_refused_unless_the_cluster_has_no_gpus(lab, system_helpers):
    vllm = (engine(lab.directory, "vllm"), "serve", "meta-llama/Llama-3.1-405B")
    assert lab.run(*vllm)[:2] == (3, b"")
    gossip = {"bind": "127.0.0.1:0"}
    alone = system_helpers[0](lab.directory, "no-gpu", {"gossip": gossip, "labels": {"gpu_count": 0}})
    alone.start()
    try:
        code, out, err = lab.run(*vllm, variables={"SHOAL_API_SOCKET": str(alone.ready().socket)})
    finally:
        alone.kill()
    assert (code, out, b"the node has no GPUs" in err) == (0, b"GPUs: \n", True)


def test_exec_warns_when_deepspeed_would_make_each_copy_train_independently(lab):
    code, _, errors = lab.run("--copies", "2", "--distributed", "--", "sh", "-c", "true || deepspeed train.py")
    assert (code, errors.count(b"each copy trains alone")) == (0, 1)


def test_exec_works_with_pythonwarnings_set_to_error_and_passes_the_variable_to_the_job(lab, tmp_path):
    # Only Python 3.15 and later would raise this warning themselves.
    (tmp_path / "sitecustomize.py").write_text(
        "import os, warnings\n"
        "text = 'This process (pid=1) is multi-threaded, use of fork() may lead to deadlocks in the child.'\n"
        "os.fork = lambda fork=os.fork: warnings.warn(text, DeprecationWarning) or fork()\n"
    )
    variables = {"PYTHONWARNINGS": "error", "PYTHONPATH": str(tmp_path)}
    assert lab.run("--on", "home", "--", "printenv", "PYTHONWARNINGS", variables=variables)[:2] == (0, b"error\n")

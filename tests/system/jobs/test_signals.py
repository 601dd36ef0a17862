"""Which processes of a job get SIGTERM when, and which get the warning before a time limit."""

import json
import sys
from pathlib import Path

import pytest
from shoal.agent.jobs.claiming.agent_client import JobClient
from shoal.agent.jobs.detached.logout import is_in_login_scope
from shoal.agent.jobs.model.options import JobOptions
from shoal.agent.jobs.preparing.build_spec import build_job_spec
from shoal.agent.jobs.queue.batch import BatchJob
from shoal.agent.jobs.submitting import submit_batch

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="elsewhere only the process group is known")

# At SIGTERM, it waits for the other program's end, says which workers are alive, and leaves them behind.
TRAINER = """
import ctypes, json, multiprocessing, os, signal, subprocess, sys, time

def work(ready):
    signal.signal(signal.SIGTERM, signal.SIG_DFL)
    if multiprocessing.current_process().name == "spawn":  # sets its title, as the package setproctitle does
        start, end = map(int, open("/proc/self/stat").read().rpartition(")")[2].split()[45:47])
        ctypes.memmove(start, b"an engine".ljust(end - start, bytes(1)), end - start)
    ready.set()
    time.sleep(300)

if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: None)
    workers = {}
    for method in ("fork", "spawn", "forkserver"):
        context = multiprocessing.get_context(method)
        ready = context.Event()
        workers[method] = context.Process(target=work, args=[ready], name=method)
        workers[method].start()
        ready.wait()
    other = subprocess.Popen(["sleep", "300"])
    print(os.environ["SHOAL_CLAIM"], flush=True)
    code = other.wait()
    time.sleep(0.3)
    print(json.dumps([code, [method for method, worker in workers.items() if worker.is_alive()]]), flush=True)
    os._exit(0)
"""
# It only joins its trainer. Its handler is set on import, so the fork server has it too.
SWEEP = """
import multiprocessing, os, signal, sys, time

stops = []
signal.signal(signal.SIGTERM, lambda *_: stops.append(time.monotonic()))

def train(ready):
    ready.set()
    while not stops:
        time.sleep(0.5)

if __name__ == "__main__":
    context = multiprocessing.get_context("forkserver")
    ready = context.Event()
    trainer = context.Process(target=train, args=[ready])
    trainer.start()
    ready.wait()
    print(os.environ["SHOAL_CLAIM"], flush=True)
    trainer.join()
    print(trainer.exitcode, time.monotonic() - stops[0])
"""
# Notes each SIGUSR1. With a number above 0, it has a child that does the same.
LISTENER = """
import os, signal, subprocess, sys, time
name, children = sys.argv[1], int(sys.argv[2])
signal.signal(signal.SIGUSR1, lambda *_: os.write(1, f"{name}\\n".encode()))
if children:
    subprocess.Popen([sys.executable, "-S", sys.argv[0], "child", "0"])
time.sleep(300)
"""


def cancelled_when_up(lab, *command, grace="10m"):
    """Cancels a command that has printed its claim. Returns its further output."""
    process = lab.start("--on", "home", "--grace", grace, "--", *command)
    lab.home.call("cancel", {"claim_id": process.stdout.readline().decode().strip()})
    return process.communicate(timeout=45)[0]


def test_child_processes_get_sigterm_only_after_a_parent_that_handles_sigterm_has_exited(lab, tmp_path):
    (tmp_path / "trainer.py").write_text(TRAINER)
    # The script lives on, so the trainer is no child of the keeper, and its end is not the command's.
    script = f"trap : TERM; {sys.executable} -S {tmp_path}/trainer.py | (trap '' TERM; cat)"
    assert json.loads(cancelled_when_up(lab, "sh", "-c", script)) == [-15, ["fork", "spawn", "forkserver"]]


def test_trainer_from_a_fork_server_gets_sigterm_while_its_parent_only_joins_it(lab, tmp_path):
    (tmp_path / "sweep.py").write_text(SWEEP)
    code, seconds = cancelled_when_up(lab, sys.executable, "-S", str(tmp_path / "sweep.py")).split()
    # If the wait were not recognised as a join, the idle trainer would be spared for 30 s.
    assert (int(code), float(seconds) < 25) == (0, True)


def test_subshell_loop_is_stopped_on_cancel_before_its_next_iteration(lab):
    script = "trap 'echo over; exit' TERM; (echo $SHOAL_CLAIM; while :; do sleep 300; echo next; done)"
    assert cancelled_when_up(lab, "bash", "-c", script) == b"over\n"


def test_the_forks_of_a_program_without_a_handler_get_sigterm_at_once(lab):
    program = (
        "import os, signal, time\n"
        "signal.signal(signal.SIGTERM, signal.SIG_IGN)\n"
        "if os.fork() == 0:\n"
        "    signal.signal(signal.SIGTERM, signal.SIG_DFL)\n"
        "    print(os.environ['SHOAL_CLAIM'], flush=True)\n"
        "    time.sleep(300)\n"
        "print(os.wait()[1])"
    )
    assert cancelled_when_up(lab, sys.executable, "-Sc", program) == b"15\n"


@pytest.mark.parametrize(
    ("parent", "grace"), [("os.wait()", "10m"), ("while not os.waitpid(-1, os.WNOHANG)[0]: pass", "3s")]
)
def test_forked_trainer_saves_on_cancel_whether_its_parent_is_blocked_or_busy(lab, parent, grace):
    program = (
        "import os, signal, time\n"
        "stop = []\n"
        "signal.signal(signal.SIGTERM, lambda *_: stop.append(1))\n"
        "if os.fork() == 0:\n"
        "    print(os.environ['SHOAL_CLAIM'], flush=True)\n"
        "    while not stop: time.sleep(0.02)\n"
        "    print('saved', flush=True)\n"
        "    os._exit(0)\n"
    )
    assert cancelled_when_up(lab, sys.executable, "-Sc", program + parent, grace=grace) == b"saved\n"


def test_forked_checkpoint_writer_without_a_sigterm_handler_finishes_while_its_parent_waits(lab):
    program = (
        "import os, signal, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: os.write(order, b'.'))\n"
        "orders, order = os.pipe()\n"
        "if os.fork() == 0:\n"
        "    signal.signal(signal.SIGTERM, signal.SIG_DFL)\n"
        "    print(os.environ['SHOAL_CLAIM'], flush=True)\n"
        "    os.read(orders, 1), time.sleep(2), print('saved', flush=True), os._exit(0)\n"
        "os.wait()"
    )
    assert cancelled_when_up(lab, sys.executable, "-Sc", program) == b"saved\n"


@pytest.fixture
def submit(lab, monkeypatch):
    """Submits a script of bash with terms that only `#SBATCH` lines give."""
    for name in ("XDG_STATE_HOME", "SHOAL_SSH"):
        monkeypatch.setenv(name, lab.variables[name])

    def submit(script, node="home", **terms):
        with JobClient(lab.home.socket) as agent:
            spec = build_job_spec(JobOptions(command=["bash", "-c", script], node=node))
            return submit_batch(
                agent, BatchJob(spec=spec.replace(terms=spec.terms.replace(**terms))), None, lab.home.socket
            )

    return submit


def test_time_limit_warning_signal_goes_to_srun_steps_or_only_to_the_shell(submit, tmp_path, monkeypatch, eventually):
    monkeypatch.setenv("SHOAL_STEP", "1")  # as if a step had submitted the job
    (tmp_path / "listener.py").write_text(LISTENER)
    listen = f"{sys.executable} -S {tmp_path}/listener.py"
    script = f"trap 'echo shell' USR1; SHOAL_STEP=1 {listen} step 1 & {listen} other 0 & while :; do wait; done"
    terms = {"time_s": 600, "warning_signal": "SIGUSR1", "warning_s": 596}
    jobs = submit(script, **terms), submit(script, **terms, warns_shell=True)
    eventually(lambda: all(job.log() for job in jobs), "the warnings")
    for job in jobs:
        job.cancel()
        job.wait(45)
    assert [job.log() for job in jobs] == ["step\n", "shell\n"]


def test_remote_job_ignores_sighup_unless_sighup_is_its_warning_signal(submit):
    jobs = [submit("kill -HUP $$", "away", warning_signal=name) for name in ("", "SIGHUP")]
    assert [job.wait(45) for job in jobs] == [True, False]


def test_local_job_can_trap_sighup_unless_it_runs_in_a_login_session(submit):
    job = submit("trap 'echo trapped' HUP; kill -HUP $$")
    assert (job.wait(45), job.log()) == (True, "" if is_in_login_scope() else "trapped\n")


def test_temporary_directory_of_a_job_is_private_and_is_deleted_with_its_contents(submit, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    (tmp_path / "data").mkdir(0o500)
    script = f'cd "$SHOAL_TMPDIR"; stat -c %a .; pwd; mkdir in; : >in/file; chmod 500 in; ln -s {tmp_path}/data link'
    job = submit(script, has_tmpdir=True)
    assert job.wait(45)
    mode, path = job.log().split()
    assert (mode, Path(path).parent) == ("700", tmp_path)
    assert [(each.name, each.stat().st_mode & 0o777) for each in tmp_path.iterdir()] == [("data", 0o500)]


def test_temporary_directory_of_a_job_is_deleted_even_if_the_job_monitor_is_killed(submit, tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    # The name goes into a file, because output that is still in its pipe dies with the keeper.
    name = tmp_path / "name"
    job = submit(f'printf %s "$SHOAL_TMPDIR" >{name}; kill -KILL $PPID; sleep 300', has_tmpdir=True)
    job.wait(45)
    assert (job.tasks()[0]["state"], Path(name.read_text()).parent) == ("lost", tmp_path)
    assert list(tmp_path.iterdir()) == [name]

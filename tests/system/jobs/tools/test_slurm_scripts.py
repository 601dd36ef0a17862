"""Slurm scripts from `submit` to their end, on another node."""

import json
from pathlib import Path

import pytest
from shoal.agent import NotReserved

# Says that it has got SIGUSR1, or ends when the script has got it.
LISTENER = """
import os, signal, sys, time
signal.signal(signal.SIGUSR1, lambda *_: sys.exit("step"))
while not os.path.exists(os.environ["SLURM_TMPDIR"] + "/stop"):
    time.sleep(0.05)
"""
WARNED = """#!/bin/bash
#SBATCH --time=10 --signal={prefix}USR1@595 --exclude=home --output={name}.out
trap 'echo shell; touch "$SLURM_TMPDIR/stop"' USR1
echo $SLURMD_NODENAME $SLURM_TMPDIR
srun python -S listener.py &
wait
wait
"""
# Like Lightning outside Slurm, it handles only SIGTERM, and then exits with 0.
SAVER = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: (print("saved"), sys.exit()))
open("started", "w").close()
time.sleep(300)
"""
REQUEUED = """#!/bin/bash
#SBATCH --output=job.out
[ -z "$SLURM_RESTART_COUNT" ] || exec echo resumed
trap 'scontrol requeue $SLURM_JOB_ID; kill $step; wait $step' USR1
srun python -S saver.py &
step=$!
{ until [ -e started ]; do sleep 0.1; done; kill -s USR1 $$; } &
wait
echo finished
"""


def printed_behind_srun(user, program):
    """Returns the JSON that a Python program prints last in a script."""
    user.write("program.py", program)
    user.write("job.sh", "#!/bin/bash\n#SBATCH -n 1 -c 2 -J train -w away -o job.out\nsrun python program.py\n")
    user.run("shoal wait --job $(shoal submit job.sh) || { cat job.out; exit 1; }")
    return json.loads(user.read("job.out")[0].splitlines()[-1])


def test_slurm_script_gets_its_warning_signal_node_exclusion_and_temporary_directory(user, eventually):
    user.write("listener.py", LISTENER)
    user.write("step.sh", WARNED.format(prefix="", name="step"))
    user.write("shell.sh", WARNED.format(prefix="B:", name="shell"))
    _, err = user.run("a=$(shoal submit step.sh); b=$(shoal submit shell.sh); shoal wait --job $a; shoal wait --job $b")
    shell, step = (log.split() for log in (*user.read("shell.out"), *user.read("step.out")))
    assert (err, shell[::2], step[::2], len(shell + step)) == ("", ["away", "shell"], ["away", "step"], 6)
    assert shell[1] != step[1]
    eventually(lambda: not Path(shell[1]).exists() and not Path(step[1]).exists(), "the removal of both directories")


def test_slurm_warning_signal_does_not_kill_a_program_that_handles_only_sigterm(user):
    user.write("saver.py", SAVER)
    user.write("uv", '#!/bin/sh\n"$@" &\ntrap "kill -s USR1 $!" USR1\nwait\n')  # the real uv passes the signal on too
    (user.directory / "uv").chmod(0o755)
    scripts = [
        ("USR1", "srun python -S saver.py", "timeout", "saved"),
        ("USR1", "srun ./uv python -S saver.py", "timeout", "saved"),
        ("B:USR1", "exec python -S saver.py", "timeout", "saved"),
        ("USR1", "srun timeout 300 sleep 300; echo copied", "done", "copied"),
    ]
    jobs = []
    for name, line, *_ in scripts:
        user.write("job.sh", f"#!/bin/bash\n#SBATCH --time=0:10 --signal={name}@5 --output=%j.out\n{line}\n")
        jobs.append(user.run("shoal submit job.sh")[0].strip())
    for job, (_, line, state, said) in zip(jobs, scripts, strict=True):
        user.run(f"shoal wait --job {job}", fails=state != "done")
        (task,) = user.tasks(job)
        assert (task["state"], said in user.read(f"{task['job_number']}.out")[0]) == (state, True), line


def test_exclusive_script_waits_for_its_whole_node_and_is_told_the_size(user):
    steps = "echo $SLURM_CPUS_ON_NODE $SLURM_GPUS_ON_NODE >size; until [ -e end ]; do sleep 0.1; done"
    user.write("job.sh", f"#!/bin/bash\n#SBATCH --exclusive --mem=0 -C gpu -w away -G 1\n{steps}")
    with user.lab.home.client() as agent:
        with agent.reserve(node="away", memory="1GiB"):
            job = user.run("shoal submit job.sh")[0].strip()
            forecast = "next; the running jobs have no limit (needs a whole node)"
            user.eventually(lambda: user.tasks(job)[0]["reason"] == forecast, "the reason for the wait")
        user.eventually(lambda: any(user.read("size")), "the start of the job")
        (claim,) = user.lab.claims()
        assert user.read("size") == [f"{claim['cpus']} 1\n"]
        with pytest.raises(NotReserved):
            agent.reserve(node="away", gpus=1).__enter__()
    user.run(f"touch end; shoal wait --job {job}")


def test_a_script_that_requeues_itself_saves_and_runs_again(user):
    user.write("saver.py", SAVER)
    user.write("job.sh", REQUEUED)
    user.run("shoal wait --job $(shoal submit --retries 1 job.sh)")
    lines = user.read("job.out")[0].splitlines()
    assert [line for line in lines if not line.startswith("shoal:")] == ["saved", "finished", "resumed"]


def test_cancel_stops_a_piped_srun_loop_before_its_next_iteration(user):
    user.write("saver.py", SAVER)
    user.write(
        "job.sh", "#!/bin/bash\n#SBATCH -c 1\nfor run in 1 2; do srun -o $run.out python -S saver.py; done | cat"
    )
    job = user.run("shoal submit job.sh")[0].strip()
    user.run(f"until [ -e started ]; do sleep 0.1; done; shoal cancel {job}; shoal wait --job {job}", fails=True)
    assert user.read("?.out") == ["saved\n"]


def test_background_subshell_gets_the_grace_period_after_its_srun_step_is_cancelled(user):
    user.write("saver.py", SAVER)
    # The sleep outlasts the 2 s that other launchers get.
    steps = "srun -o 1.out python -S saver.py; sleep 3; cp 1.out 2.out; srun touch 3.out"
    user.write("job.sh", f"#!/bin/bash\n#SBATCH -c 1\n{{ {steps}; }} &\nwait")
    job = user.run("shoal submit job.sh")[0].strip()
    user.run(f"until [ -e started ]; do sleep 0.1; done; shoal cancel {job}; shoal wait --job {job}", fails=True)
    assert user.read("?.out") == ["saved\n"] * 2


def test_release_of_its_claim_lets_a_script_save_and_keeps_it_from_going_on_as_if_it_were_done(user):
    user.write("saver.py", SAVER.replace('print("saved")', 'time.sleep(6), print("saved")'))  # slower than a lost claim
    steps = "set -e; trap : TERM; echo $SHOAL_CLAIM >claim; srun python -S saver.py && echo removed; echo copied"
    user.write("job.sh", f"#!/bin/bash\n#SBATCH -o job.out\n{steps}")
    job = user.run("shoal submit job.sh")[0].strip()
    released, _ = user.run("until [ -e started ]; do sleep 0.1; done; shoal release $(cat claim)")
    user.run(f"shoal wait --job {job}", fails=True)
    assert ("grace" in released, user.tasks(job)[0]["state"]) == (True, "cancelled")
    assert user.read("job.out") == ["saved\ncopied\n"]


def test_a_new_job_replaces_the_output_file_and_is_found_by_its_slurm_job_id(user):
    user.write("job.sh", "#!/bin/bash\n#SBATCH -o job.out -e job.err\necho $SLURM_JOB_ID | tee /dev/stderr")
    user.run("shoal wait --job $(shoal submit job.sh)")
    job = user.run("shoal submit job.sh")[0].strip()
    user.run(f"shoal wait --job {job}")
    number = user.tasks(job)[0]["job_number"]
    assert user.read("job.[oe][ur][tr]") == [f"{number}\n"] * 2
    assert (user.tasks(number)[0]["id"], user.run(f"shoal logs {number}")[0]) == (job, f"{number}\n")
    assert str(number) in user.run(f"shoal jobs {job}")[0]


def test_the_amounts_of_a_job_have_one_json_type_however_they_were_given(user):
    program = """
import json
from shoal.agent import submit
amounts = {"cpus": 1, "gpus": 0.5, "memory": 512}, {"cpus": "1", "gpus": "500m", "memory": "512MiB"}
jobs = [submit(["true"], **each) for each in amounts]
print(json.dumps([job.tasks()[0]["demand"] for job in jobs if job.wait()]))
"""
    assert user.python(program) == [{"cpus": 1, "gpus": 0.5, "memory": "512MiB"}] * 2


def test_submitit_does_not_detect_slurm_inside_a_submitted_script(user):
    pytest.importorskip("submitit", reason="submitit is not installed")
    program = """
import json, submitit
from submitit.slurm.slurm import SlurmJobEnvironment
print(json.dumps([submitit.AutoExecutor.which(), SlurmJobEnvironment().activated()]))
"""
    executor, is_in_slurm = printed_behind_srun(user, program)
    assert (executor == "slurm", is_in_slurm) == (False, False)


@pytest.mark.big
def test_lightning_does_not_detect_slurm_inside_a_submitted_script(user):
    pytest.importorskip("lightning", reason="lightning is not installed")
    program = """
import json, lightning
print(json.dumps(type(lightning.Trainer(accelerator="cpu", strategy="ddp").strategy.cluster_environment).__name__))
"""
    assert printed_behind_srun(user, program) == "LightningEnvironment"

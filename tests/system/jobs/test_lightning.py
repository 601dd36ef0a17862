"""Runs the Lightning program of docs/guides/checkpoints.md past its time limit."""

import re
import shlex
import subprocess
import sys
import time

import pages
import pytest

pytestmark = pytest.mark.big

# Each step leaves a line, so that one that is run twice, or never, shows. Only a resumed run can finish in time.
SLEEP, COUNTED = "time.sleep(0.1)", "print('a step'); time.sleep(0 if self.trainer.ckpt_path else {limit} / 400)"


@pytest.mark.parametrize("is_for_slurm", [False, True], ids=["command", "script with --signal"])
def test_lightning_training_resumes_at_the_step_where_the_time_limit_stopped_it(lab, tmp_path, is_for_slurm):
    pytest.importorskip("lightning", reason="lightning is not installed")
    program, example = pages.left_to(__file__, "docs/guides/checkpoints.md")
    # The import alone can outlast the guide's time limit on a loaded machine.
    began = time.monotonic()
    subprocess.run([sys.executable, "-c", "import lightning"], check=True)
    limit = 15 + round(2 * (time.monotonic() - began))
    (tmp_path / "train.py").write_text(program.text.replace(SLEEP, COUNTED.format(limit=limit)))
    submit, wait, grep = example.commands
    (shown_job,), _, shown_steps = example.outputs
    command, *words = shlex.split(submit.removeprefix("shoal ").replace("--time 30s", f"--time {limit}s"))
    words[words.index("python")] = sys.executable
    if is_for_slurm:
        (tmp_path / "job.sh").write_text('#!/bin/bash\n#SBATCH --signal=SIGUSR1@2\nsrun "$@"\n')
        words.insert(words.index(sys.executable), "job.sh")
    job = lab.run(*words, command=command, cwd=tmp_path)[1].decode().strip()
    command, *words = shlex.split(wait.removeprefix("shoal ").replace(shown_job, job))
    waiting = lab.start(*words, command=command)
    said = waiting.communicate(timeout=600)[0]
    log = (tmp_path / "train.log").read_text()
    assert (waiting.returncode, said) == (0, f"{job}: done\n".encode()), log
    steps = subprocess.check_output(["sh", "-c", grep], cwd=tmp_path, text=True).splitlines()
    assert (steps[0], steps[-1]) == (shown_steps[0], shown_steps[-1]), log
    starts = [int(step) for step in re.findall(r"starting at step (\d+)", log)]
    assert starts[-1] > 0, log
    assert starts == [log[: found.start()].count("a step") for found in re.finditer("starting at step", log)], log
    assert (log.count("a step"), "finished at step 400" in log, "Traceback" in log) == (400, True, False), log

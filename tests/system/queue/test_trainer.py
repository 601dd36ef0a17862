"""Runs the Hugging Face Trainer of docs/guides/checkpoints.md on two machines, past its time limit."""

import importlib.util
import re
import time

import pages
import pytest

pytestmark = [
    pytest.mark.root,
    pytest.mark.big,
    pytest.mark.skipif(importlib.util.find_spec("transformers") is None, reason="needs transformers"),
]

# Each step leaves a line, so a step that runs twice or never shows. A run from step 0 is too slow for the time limit.
RECORDER = """
import os, time, transformers

class Recorder(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **kwargs):
        self.pause = 0 if state.global_step else int(os.environ["LIMIT"]) / args.max_steps

    def on_step_end(self, args, state, control, **kwargs):
        with open(f"steps-{args.process_index}", "a") as file:
            print(state.global_step, os.environ["SHOAL_ATTEMPT"], os.environ["SHOAL_NODE"], args.world_size, file=file)
        time.sleep(self.pause)
"""
CHANGES = {
    "import torch\n": "import torch, recorder\n",
    "callbacks=[": "callbacks=[recorder.Recorder(), ",
    "max_steps=400": "max_steps=30, use_cpu=True",
}


def test_two_ranks_under_torchrun_and_tee_resume_at_the_step_where_the_time_limit_stopped_them(site):
    program, example = pages.left_to(__file__, "docs/guides/checkpoints.md")
    text = program.text
    for old, new in CHANGES.items():
        text = text.replace(old, new)
    (site.home() / "train.py").write_text(text)
    (site.home() / "recorder.py").write_text(RECORDER)

    # An attempt spends most of its time on imports, so the limit follows this machine's speed and load.
    began = time.monotonic()
    assert site.alpha.start("ann", "python -c 'import train'").wait() == 0
    limit = 20 + round(2 * (time.monotonic() - began))
    submit = example.text.replace("--time 4h", f"--time {limit}s --log job.log")
    job = site.alpha.run(f"LIMIT={limit} OMP_NUM_THREADS=1 {submit}").stdout.strip()
    site.alpha.start("ann", f"shoal wait --job {job}").wait()
    (task,) = site.alpha.tasks(job)
    logs = "".join(path.read_text() for path in site.home().glob("*.log"))
    assert task["state"] == "done", logs

    ranks = [[line.split() for line in (site.home() / f"steps-{rank}").read_text().splitlines()] for rank in (0, 1)]
    for rows in ranks:
        steps, attempts, _, sizes = zip(*rows, strict=True)
        assert ([int(step) for step in steps], set(sizes)) == (list(range(1, 31)), {"2"}), logs
        assert attempts[0] != attempts[-1]
        # The ranks share a log, so both messages can be on one line.
        assert len(re.findall(rf"saved at step {attempts.count(attempts[0])}(?!\d)", logs)) == 2, logs
    assert ranks[0][0][2] != ranks[1][0][2], "the ranks ran on one node"

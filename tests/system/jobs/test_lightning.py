"""Runs the Lightning program of docs/guides/checkpoints.md past its time limit."""

import re
import shlex
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.big

GUIDE = (Path(__file__).parents[3] / "docs/guides/checkpoints.md").read_text().partition("\n## With Lightning\n")[2]
# Each step leaves a line, so that one that is run twice, or never, shows.
SLEEP, COUNTED = "time.sleep(0.1)", "print('a step'); time.sleep(0.1)"


def test_training_goes_on_at_the_step_where_the_time_limit_ended_it(lab, tmp_path):
    pytest.importorskip("lightning", reason="lightning is not installed")
    program = re.search(r"^```python\n(.*?)^```$", GUIDE, re.MULTILINE | re.DOTALL)[1]
    (tmp_path / "train.py").write_text(program.replace(SLEEP, COUNTED))
    words = shlex.split(re.search(r"^\$ shoal submit (.*)", GUIDE, re.MULTILINE)[1])
    words[words.index("python")] = sys.executable
    job = lab.run(*words, command="submit", cwd=tmp_path)[1].decode().strip()
    waiting = lab.start("--job", job, command="wait")
    said = waiting.communicate(timeout=600)[0]
    log = (tmp_path / "train.log").read_text()
    assert (waiting.returncode, said) == (0, f"{job}: done\n".encode()), log
    starts = [int(step) for step in re.findall(r"starting at step (\d+)", log)]
    assert starts[-1] > 0, log
    assert starts == [log[: found.start()].count("a step") for found in re.finditer("starting at step", log)], log
    assert (log.count("a step"), "finished at step 400" in log, "Traceback" in log) == (400, True, False), log

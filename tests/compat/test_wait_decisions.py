"""Without a preemptible job or a setting for evictions, the wait queues decide exactly as those of 0.19.0."""

import subprocess
from pathlib import Path

from releases import ROOT, TODAY, python

BEFORE_PREEMPTION = "2e8e97e93"
SIMULATOR = "tests/sim/checks/sim_line.py"


def starts(release, simulator, folder):
    folder.mkdir()
    (folder / "sim_line.py").write_bytes(simulator)
    program = Path(__file__).with_name("line_history.py").copy_into(folder)
    return subprocess.check_output([*python(release), program, "1"], text=True).splitlines()


def test_every_job_starts_at_the_same_time_on_the_same_gpus(tmp_path):
    python(BEFORE_PREEMPTION)  # This skips the test in a clone without its history.
    old_simulator = subprocess.check_output(["git", "-C", ROOT, "show", f"{BEFORE_PREEMPTION}:{SIMULATOR}"])
    before = starts(BEFORE_PREEMPTION, old_simulator, tmp_path / "before")
    assert len(before) == 30
    assert not any("None" in line for line in before)
    assert starts(TODAY, (ROOT / SIMULATOR).read_bytes(), tmp_path / "today") == before

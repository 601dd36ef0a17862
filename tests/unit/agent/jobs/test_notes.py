"""The note that all users see of a job without a name."""

import pytest
from shoal.agent.jobs.specify import note_of


@pytest.mark.parametrize(
    ("command", "note"),
    [
        (["HF_TOKEN=secret", "python3"], "HF_TOKEN=..."),
        (["KEY=se/cret==", "python3"], "KEY=..."),
        (["/usr/bin/env KEY=se/cret python3"], "env KEY=..."),
        (["train --token=secret"], "train --token=..."),
        (["env", "KEY=secret", "python3"], "env"),
        (["runs/lr=0.1/train.sh"], "train.sh"),
    ],
)
def test_a_note_has_no_value_of_a_variable(command, note):
    assert note_of(command) == note


def test_a_program_in_a_directory_like_a_variable_keeps_its_name(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "lr=0.1").mkdir()
    (tmp_path / "lr=0.1/train.sh").touch()
    assert note_of(["lr=0.1/train.sh"]) == "train.sh"
    monkeypatch.chdir("/")
    assert note_of(["lr=0.1/train.sh"], cwd=tmp_path) == "train.sh"

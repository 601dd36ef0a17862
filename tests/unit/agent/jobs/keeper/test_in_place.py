"""Real interpreters run a script with an #SBATCH line, as the keeper of a job from Python starts it."""

import contextlib
import os
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest
from shoal.agent.jobs.detached.copy_file import CopyStatusFile
from shoal.agent.jobs.detached.runner_messages import PrepareCopy
from shoal.agent.jobs.model.options import JobOptions
from shoal.agent.jobs.model.spec import CopyLaunch
from shoal.agent.jobs.preparing.submission import build_submission

AGENT = SimpleNamespace(hello=lambda: {"calls": ["models"], "version": "0.6.0"})
SHELLS = ["/bin/bash -eu", "/usr/bin/env bash", "/usr/bin/env -S bash -e", "/bin/sh -", "/usr/bin/env zsh"]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Returns the output of `project/job` as job 17. `meanwhile` gets its path while the job waits."""
    monkeypatch.chdir(tmp_path)
    for name in ("project", "ann's runner"):
        (tmp_path / name).mkdir()
    (tmp_path / "project/beside.py").write_text("print('found')\n")
    (tmp_path / ".bashrc").write_text("echo bashrc\n")
    variables = {"PATH": os.defpath, "HOME": str(tmp_path), "TMPDIR": str(tmp_path), "SSH_CLIENT": "::1 1 22"}

    def run(interpreter, body, meanwhile=lambda _: None, **how):
        if "zsh" in interpreter and not shutil.which("zsh"):
            pytest.skip("needs zsh")
        (script := tmp_path / "project/job").write_text(f"#!{interpreter}\n#SBATCH -c 1\n{body}\n")
        script.chmod(0o755)
        batch = build_submission(AGENT, JobOptions(command=["project/job", "a b"], env=variables), **how).batch
        meanwhile(script)
        spec, named = batch.task_spec_and_variables(17, 0, None, 1)
        order = PrepareCopy(key="a", log=b"log", is_local=False, variables=spec.variables)
        order = order.replace(script=batch.script, script_at=batch.script_at)
        with contextlib.closing(CopyStatusFile(str(tmp_path / "ann's runner"), order)) as file:
            arguments = file.adjust_launch_before_start(CopyLaunch(arguments=spec.arguments)).arguments
        given = spec.variables | named | {b"SHOAL_NODE": b"alpha"}
        return subprocess.check_output(arguments, env=given, text=True, timeout=60, start_new_session=True).splitlines()

    return run


def test_python_script_run_in_place_can_import_a_module_from_its_directory(run, tmp_path):
    python = tmp_path / "python"  # the path in a #! line ends at its first space
    python.symlink_to(sys.executable)
    assert run(str(python), "import beside, sys; print(sys.argv)") == ["found", "['project/job', 'a b']"]


@pytest.mark.parametrize("shell", SHELLS)
def test_shell_script_run_in_place_has_its_original_path_and_the_slurm_variables(run, shell):
    body = 'srun echo "$0" "$SLURM_JOB_ID" $# "$1" "${BASH_SOURCE-$0}"'
    assert run(shell, body) == ["project/job 17 1 a b project/job"]


@pytest.mark.parametrize("shell", ["/bin/bash -i", "/bin/bash -ie", "/usr/bin/env -S bash -e -i"])
def test_an_interactive_script_reads_bashrc(run, shell):
    assert run(shell, 'echo "$0"') == ["bashrc", "project/job"]


@pytest.mark.parametrize("shell", SHELLS[:-1])
def test_overwriting_a_running_shell_script_does_not_change_the_commands_it_runs(run, shell):
    body = 'yes "echo new" | head -n 9999 >"$0"\n' + "#\n" * 9999 + "echo old"
    assert run(shell, body) == ["old"]


@pytest.mark.parametrize(
    "meanwhile",
    [
        pytest.param(lambda path: path.unlink(), id="missing"),
        pytest.param(lambda path: path.chmod(0o644), id="not executable"),
        pytest.param(lambda path: path.write_text(path.read_text() + "echo more\n"), id="edited"),
    ],
)
def test_job_runs_the_saved_copy_of_its_script_when_the_original_is_changed_or_gone(run, meanwhile):
    assert run("/bin/sh", 'echo "${0##*/}"', meanwhile) == ["a.script"]


def test_saved_script_copy_runs_when_in_place_mode_is_off(run):
    assert run("/bin/sh", 'echo "${0##*/}"', in_place=False) == ["a.script"]


def test_bash_script_run_in_place_does_not_appear_to_be_sourced(run):
    assert run("/bin/bash", "(return 0 2>/dev/null) || echo main") == ["main"]

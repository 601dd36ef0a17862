"""Real interpreters run a script with an #SBATCH line, as the keeper of a job from Python starts it."""

import contextlib
import os
import shutil
import subprocess
import sys
from types import SimpleNamespace

import pytest
from shoal.agent.jobs.detached import job_script
from shoal.agent.jobs.detached.copy_file import CopyStatusFile, remove_status_file_and_script
from shoal.agent.jobs.detached.runner_messages import PrepareCopy
from shoal.agent.jobs.model.options import JobOptions
from shoal.agent.jobs.model.spec import CopyLaunch, JobTerms
from shoal.agent.jobs.preparing.submission import build_submission

AGENT = SimpleNamespace(hello=lambda: {"calls": ["models"], "version": "0.6.0"})
SHELLS = ["/bin/bash -eu", "/usr/bin/env bash", "/usr/bin/env -S bash -e", "/bin/sh -", "/usr/bin/env zsh"]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Returns the output of `project/job` as job 17. `meanwhile` and `at_start` get its path in turn."""
    monkeypatch.chdir(tmp_path)
    for name in ("project", "ann's runner"):
        (tmp_path / name).mkdir()
    (tmp_path / "project/beside.py").write_text("print('found')\n")
    (tmp_path / ".bashrc").write_text("echo bashrc\n")
    variables = {"PATH": os.defpath, "HOME": str(tmp_path), "TMPDIR": str(tmp_path), "SSH_CLIENT": "::1 1 22"}

    def run(interpreter, body, meanwhile=lambda _: None, *, at_start=lambda _: None, publish="", **how):
        if "zsh" in interpreter and not shutil.which("zsh"):
            pytest.skip("needs zsh")
        (script := tmp_path / "project/job").write_text(f"#!{interpreter}\n#SBATCH -c 1\n{body}\n")
        script.chmod(0o755)
        batch = build_submission(AGENT, JobOptions(command=["project/job", "a b"], env=variables), **how).batch
        meanwhile(script)
        spec, named = batch.task_spec_and_variables(17, 0, None, 1)
        order = PrepareCopy(key="a", log=b"log", is_local=False, variables=spec.variables)
        order = order.replace(script=batch.script, script_at=batch.script_at, terms=JobTerms(publish=publish))
        with contextlib.closing(CopyStatusFile(str(tmp_path / "ann's runner"), order)) as file:
            arguments = file.adjust_launch_before_start(CopyLaunch(arguments=spec.arguments)).arguments
        at_start(script)
        given = spec.variables | named | {b"SHOAL_NODE": b"alpha"}
        printed = subprocess.check_output(arguments, env=given, text=True, timeout=60, start_new_session=True)
        remove_status_file_and_script(str(tmp_path / "ann's runner"), "a")
        assert [*tmp_path.glob("*/.*"), *(tmp_path / "ann's runner").iterdir()] == []
        return printed.splitlines()

    return run


@pytest.fixture
def python(tmp_path):
    (link := tmp_path / "python").symlink_to(sys.executable)  # the path in a #! line ends at its first space
    return str(link)


def rewrite(path):
    path.write_text(path.read_text().replace("first", "later"))


def test_python_worker_runs_its_original_file(run, python):
    assert run(python, "import beside, sys; print(sys.argv)", publish="web") == ["found", "['project/job', 'a b']"]


@pytest.mark.parametrize("when", ["meanwhile", "at_start"])
def test_rewritten_python_script_and_its_children_run_the_submitted_text_beside_its_modules(run, python, when):
    body = """import multiprocessing
def work():
    import beside
    print("first", flush=True)
if __name__ == "__main__":
    multiprocessing.get_context("spawn").Process(target=work).start()"""
    assert run(python, body, **{when: rewrite}) == ["found", "first"]


@pytest.mark.parametrize("when", ["meanwhile", "at_start"])
@pytest.mark.parametrize("shell", SHELLS)
def test_rewritten_shell_script_runs_the_submitted_text_in_its_folder(run, shell, when):
    body = '[ "${BASH_SOURCE-$0}" = "$0" ] && srun echo first "$(dirname "$0")" "$SLURM_JOB_ID" "$1"'
    assert run(shell, body, **{when: rewrite}) == ["first project 17 a b"]


def test_script_that_submits_its_own_path_submits_the_original(run, python):
    (own_path,) = run(python, "import sys; print(sys.argv[0])")
    assert own_path.startswith("project/.job.")
    command = ["python", own_path, ".other.shoal-file.py"]
    arguments = build_submission(AGENT, JobOptions(command=command)).batch.spec.arguments
    assert list(arguments) == [b"python", b"project/job", b".other.shoal-file.py"]


def test_linked_script_finds_the_folders_of_both_the_link_and_its_target(run, tmp_path):
    def move_behind_link(path):
        (tmp_path / "common").mkdir()
        path.symlink_to(path.rename(tmp_path / "common/job"))

    body = 'dirname "$0"; basename "$(dirname "$(realpath "$0")")"'
    assert run("/bin/bash", body, move_behind_link) == ["project", "common"]


@pytest.mark.parametrize(("meanwhile", "name"), [(bool, "job"), (rewrite, "a.script")])
def test_script_whose_folder_takes_no_copy_runs_in_place_unless_it_has_changed(run, monkeypatch, meanwhile, name):
    monkeypatch.setattr(job_script, "new_hidden_path", lambda _: b"/dev/null/job")
    assert run("/bin/bash", 'echo first "${0##*/}"', meanwhile) == [f"first {name}"]


@pytest.mark.parametrize("shell", SHELLS)
def test_workers_shell_script_has_its_original_path_and_the_slurm_variables(run, shell):
    body = 'srun echo "$0" "$SLURM_JOB_ID" $# "$1" "${BASH_SOURCE-$0}"'
    assert run(shell, body, publish="web") == ["project/job 17 1 a b project/job"]


@pytest.mark.parametrize("shell", ["/bin/bash -i", "/bin/bash -ie", "/usr/bin/env -S bash -e -i"])
@pytest.mark.parametrize("publish", ["", "web"])
def test_an_interactive_script_reads_bashrc(run, shell, publish):
    assert run(shell, 'dirname "$0"', publish=publish) == ["bashrc", "project"]


@pytest.mark.parametrize("shell", SHELLS[:-1])
def test_overwriting_a_running_shell_script_does_not_change_the_commands_it_runs(run, shell):
    body = 'yes "echo new" | head -n 9999 >"$0"\n' + "#\n" * 9999 + "echo old"
    assert run(shell, body, publish="web") == ["old"]


@pytest.mark.parametrize(
    "meanwhile",
    [
        pytest.param(lambda path: path.unlink(), id="missing"),
        pytest.param(lambda path: path.chmod(0o644), id="not executable"),
    ],
)
def test_job_runs_the_saved_copy_of_its_script_when_the_original_is_gone_or_not_executable(run, meanwhile):
    assert run("/bin/sh", 'echo "${0##*/}"', meanwhile) == ["a.script"]


def test_saved_script_copy_runs_when_in_place_mode_is_off(run):
    assert run("/bin/sh", 'echo "${0##*/}"', in_place=False) == ["a.script"]


def test_bash_script_run_in_place_does_not_appear_to_be_sourced(run):
    assert run("/bin/bash", "(return 0 2>/dev/null) || echo main", publish="web") == ["main"]

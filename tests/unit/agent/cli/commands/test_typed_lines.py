"""Command lines of `submit` as people type them are read as meant, or refused with the right form."""

import shlex
from unittest.mock import Mock

import pytest
from shoal.agent.cli.commands.jobs.options import parse_job_command_line
from shoal.agent.cli.commands.jobs.submit import submit
from shoal.agent.jobs.model.options import JobOptions
from shoal.agent.jobs.model.spec import JobSpec
from shoal.agent.jobs.preparing.build_spec import ignored_sbatch_warnings, missing_program_warnings
from shoal.agent.jobs.preparing.submission import build_submission
from shoal.agent.jobs.queue.batch import split_array_ranges_and_limit, validated_log_pattern


def parsed(line):
    return parse_job_command_line(submit.parser("submit"), shlex.split(line))


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--array 1 2 3 -- true", {"array": "1,2,3", "command": ["true"]}),
        ("--array 1 2 --gpus 1 job.sh 4", {"array": "1,2", "command": ["job.sh", "4"]}),
        ("--array 1 -- 2", {"array": "1", "command": ["2"]}),
        ("--time 1-12 true", {"time": 36 * 3600}),
        ("--time 2-00:30 true", {"time": 2 * 86400 + 1800}),
        ("-o json -ojson --output=json true -t 5", {"output": "json", "command": ["true", "-t", "5"]}),
    ],
)
def test_loosely_typed_submit_command_is_parsed_as_intended(line, expected):
    options = parsed(line)
    assert {name: getattr(options, name) for name in expected} == expected


@pytest.mark.parametrize(
    ("line", "hint"),
    [
        ("--time 10:00 true", "10h00m or 10m00s"),
        ("--gres=gpu:1 job.sh", "--gpus N"),
        ("-t 1:00:00 job.sh", "--time"),
        ("-A lab job.sh", "no accounts"),
        ("--signal=USR1@60 job.sh", "#SBATCH line"),
        ("--requeue job.sh", "or --preemptible"),
        ("--priority low job.sh", "write --preemptible"),
        ("-N2 job.sh", "--copies"),
        ("--output=out.log job.sh", "--log FILE"),
        ("-o out.log job.sh", "--log FILE"),
        ("--dependency=afterany:1 job.sh", "--after-any"),
        ("\N{EN DASH}-cpus 1 -- true", "write --cpus"),
        ("--each-line a.yaml b.yaml -- true {}", "--each-line -"),
    ],
)
def test_mistaken_submit_option_is_rejected_with_the_correct_syntax(line, hint, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "b.yaml").touch()
    with pytest.raises(SystemExit):
        parsed(line)
    assert hint in capsys.readouterr().err


@pytest.mark.parametrize(
    ("preemptible", "grace", "is_warned"), [(True, 3600, True), (True, 300, False), (None, 3600, False)]
)
def test_preemptible_job_is_warned_of_a_grace_that_an_eviction_cuts_short(preemptible, grace, is_warned):
    warnings = build_submission(Mock(), JobOptions(command=["true"], preemptible=preemptible, grace=grace)).warnings
    assert warnings == ["when the job yields to other work, it gets 5m to stop, not its grace of 1h"] * is_warned


def test_repeated_requirements_all_hold_and_the_last_amount_counts():
    options = parsed("--require a --require=b --gpus 1 --gpus 2 true --require c")
    assert (options.require, options.gpus, options.command) == ("a, b", "2", ["true", "--require", "c"])


def test_slurm_array_limit_and_python_format_spec_in_a_log_pattern_are_accepted():
    assert (split_array_ranges_and_limit("0-9%2"), split_array_ranges_and_limit("0-9")) == (("0-9", 2), ("0-9", None))
    assert validated_log_pattern(b"{task:03d}.log") == b"{task:03}.log"


@pytest.mark.parametrize(
    ("program", "advice"),
    [(b"sh", None), (b"./run", None), (b"run-{}", None), (b"run", "./run"), (b"A=1", "env A=1"), (b"nope", "its node")],
)
def test_program_missing_on_this_machine_gets_a_warning(tmp_path, program, advice):
    (tmp_path / "run").touch()
    spec = JobSpec(arguments=[program], directory=bytes(tmp_path), variables={b"PATH": b"/bin"})
    assert [advice in each for each in missing_program_warnings(spec)] == ([True] if advice else [])


def test_a_script_without_directives_that_needs_slurm_gets_a_warning(tmp_path):
    (tmp_path / "run").write_text("#!/bin/sh\n# srun is old\necho ${SLURM_NTASKS:-1}\nrm -r s/$SLURM_JOB_ID\n")
    (warning,) = ignored_sbatch_warnings(JobSpec(arguments=[b"./run"], directory=bytes(tmp_path)))
    assert "uses SLURM_JOB_ID" in warning


def test_plain_array_gets_slurms_index_and_a_warning_about_other_slurm_variables():
    options = JobOptions(command=["sh", "-c", "echo $SLURM_ARRAY_TASK_ID $SLURM_JOB_ID"], array="7-8")
    submission = build_submission(Mock(), options)
    _, variables = submission.batch.replace(is_array=True).task_spec_and_variables(1, 7, None, 1)
    assert variables[b"SLURM_ARRAY_TASK_ID"] == b"7"
    assert submission.warnings == ["the command uses SLURM_JOB_ID, which only a script with an #SBATCH line gets"]

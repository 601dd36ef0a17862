"""Real shells run the copy of a Slurm script, as a keeper would start it."""

import os
import re
import shutil
import subprocess

import pytest
from shoal.agent.cli.commands.jobs.options import build_job_options, parse_job_command_line
from shoal.agent.cli.commands.jobs.submit import submit
from shoal.agent.jobs.model.spec import REQUEUE_MARKER_FILE, JobSpec
from shoal.agent.jobs.preparing.slurm.sbatch import SbatchDirectives
from shoal.agent.jobs.preparing.slurm.script import load_job_script
from shoal.agent.jobs.preparing.slurm.shell import slurm_emulation_shell_code
from shoal.agent.jobs.preparing.slurm.srun_options import SRUN_OPTIONS, Treatment, Value
from shoal.agent.jobs.preparing.slurm.steps import JobShape, srun_problem
from shoal.agent.jobs.queue.batch import BatchJob

NUMBER = {b"SHOAL_JOB_NUMBER": b"123456700"}
ONE_TASK = JobShape(tasks=None, nodes=1, tasks_per_node=1, gpus=2, copies=1)


@pytest.fixture(params=["bash", "dash", "zsh"])
def run(request, tmp_path, monkeypatch):
    """Returns the exit code, the lines and the errors of one task of a script, which is job 17 on the node alpha."""
    if (shell := shutil.which(request.param)) is None:
        pytest.skip(f"needs {request.param}")
    monkeypatch.chdir(tmp_path)

    def run(directives, body, tasks=None, task=0, flags="-eu", **variables):
        # After a command that may end the script, `submit` leaves a failing srun to the shell.
        (tmp_path / "job.sh").write_text(f"#!{shell} -eu\n#SBATCH {directives}\n: || exit; {body}\n")
        options, script = parse_job_command_line(submit.parser("submit"), ["job.sh"]), load_job_script("job.sh")
        options = script.apply_directives(build_job_options(options).replace(copies=1))
        spec = JobSpec(arguments=[], directory=bytes(tmp_path), variables=NUMBER, request={}, name=options.name or "")
        batch = script.add_script_to_job(BatchJob(spec=spec, is_array=tasks is not None), tasks)
        line = tasks[task] if tasks and isinstance(tasks[0], bytes) else None
        named = batch.task_spec_and_variables(17, task, line, 1)[1]
        (tmp_path / "copy").write_bytes(batch.script)
        given = {"PATH": os.defpath, "TMPDIR": str(tmp_path), "SHOAL_NODE": "alpha", **variables}
        done = subprocess.run(
            [shell, flags, "copy"],
            env=given | batch.spec.variables | named,
            input="in\n",
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        return done.returncode, done.stdout.splitlines(), done.stderr

    return run


def test_slurm_job_variables_are_visible_to_the_script_but_not_to_child_programs(run):
    body = """echo $SLURM_JOB_ID $SLURM_JOB_NODELIST $SLURM_NTASKS $SLURM_CPUS_ON_NODE $SLURM_GPUS $SLURM_MEM_PER_NODE
        echo "$SLURM_JOB_NAME"; touch "$SLURM_TMPDIR/file"; scontrol show hostnames "$SLURM_JOB_NODELIST"
        srun printenv SLURM_NTASKS SLURM_JOB_ID SLURM_JOB_NAME SLURM_CPUS_PER_TASK || :
        /bin/sh -c 'command -v srun' || :"""
    code, lines, err = run("""-c 4 -G 2 --mem 1G -J 'a $(id) "b"'""", body)
    assert (code, lines, err) == (0, ["123456700 alpha 1 4 2 1024", 'a $(id) "b"', "alpha", "4"], "")


def test_each_array_task_gets_a_distinct_slurm_job_id(run):
    body = "echo $SLURM_JOB_ID $SLURM_ARRAY_JOB_ID $SLURM_ARRAY_TASK_COUNT $SLURM_ARRAY_TASK_MIN $SLURM_ARRAY_TASK_MAX"
    assert run("-c 1", body, [2, 8, 14], task=8)[1] == ["123456709 123456700 3 2 14"]
    assert run("-c 1", body, [b"../a", b"../a"], task=1)[1] == ["123456702 123456700 2 0 1"]


def test_child_bash_inherits_the_slurm_variables_and_srun(run, tmp_path):
    (tmp_path / "site.sh").write_text("SITE=yes")
    body = """srun bash -c 'srun echo $SLURM_JOB_ID $SITE'"""
    assert run("-c 1", body, BASH_ENV=str(tmp_path / "site.sh"))[:2] == (0, ["123456700 yes"])


def test_srun_passes_through_standard_streams_and_the_exit_code(run):
    body = """A=1 srun -u --cpu-bind cores -n1 --exclusive -N 1 --export=ALL,B=2 -c2 printenv A B SHOAL_STEP
        srun cat | tr i o
        mkdir sub; srun -D sub --output=file -- pwd; basename "$(cat sub/file)"
        srun sh -c 'exit 3' & wait $! || echo $?
        srun sh -c 'exit 4'"""
    assert run("-c 1", body) == (4, ["1", "2", "1", "on", "sub", "3"], "")


def test_srun_in_a_pipe_keeps_the_code_of_a_quick_command(run):
    assert run("-c 1", "for _ in $(seq 20); do { srun true; echo $?; } | cat; done") == (0, ["0"] * 20, "")


def test_srun_in_the_background_passes_a_signal_on(run):
    body = """mkfifo ready
        srun sh -c 'trap "echo saved; kill \\$!; exit 5" USR1; sleep 50 & echo >ready; wait' &
        read -r _ <ready; sleep 0.2; kill -s USR1 $!; wait $! || echo $?"""
    assert run("-c 1", body)[:2] == (0, ["saved", "5"])


@pytest.mark.parametrize(
    ("directives", "line"),
    [
        ("-n 4", "srun touch ran || :"),
        ("-N 2", "srun touch ran | cat"),
        ("-G 2 --ntasks-per-gpu 1", "srun touch ran & wait"),
        ("-c 1", "set +e; srun --ntasks-per-node 2 touch ran"),
    ],
)
def test_srun_of_several_tasks_fails_the_job(run, tmp_path, directives, line):
    code, lines, err = run(directives, f"{line}\necho finished")
    assert (code, lines, "--copies N" in err, (tmp_path / "ran").exists()) == (2, [], True, False)


def test_srun_in_a_multi_node_job_runs_only_the_task_of_the_local_node(run):
    group = {"SHOAL_WORLD_SIZE": "2", "SHOAL_RANK": "1", "SHOAL_HOSTS": "beta,alpha"}
    body = "srun echo $SLURM_NODEID $SLURM_NNODES $(scontrol show hostnames $SLURM_JOB_NODELIST | head -n 1)"
    assert run("-N 2 --ntasks-per-node=1", body, **group)[:2] == (0, ["1 2 beta"])


def test_child_programs_see_slurm_tmpdir_and_the_array_variables(run):
    body = """/bin/sh -c 'test -d "$SLURM_TMPDIR"'; printenv SLURM_ARRAY_TASK_COUNT SLURM_ARRAY_TASK_MAX"""
    assert run("-c 1", body, [2, 8, 14], task=8)[:2] == (0, ["3", "14"])


def test_child_bash_keeps_a_slurm_variable_that_the_script_overrode(run):
    assert run("-c 1", "export SLURM_JOB_NAME=bash; bash -c 'printenv SLURM_JOB_NAME'")[1] == ["bash"]


def test_shell_trace_shows_only_the_script_and_not_the_injected_code(run):
    code, lines, err = run("-c 1", "srun echo one\necho two", flags="-eux")
    assert (code, lines, "echo two" in err, "shoal" in err.lower()) == (0, ["one", "two"], True, False)


def test_a_temporary_directory_that_cannot_be_made_ends_the_script_with_the_reason(run):
    code, lines, err = run("-c 1", "echo ran", SHOAL_TMPDIR="/dev/null")
    assert (code, lines, "mkdir" in err) == (1, [], True)


def test_shell_error_reports_the_line_number_of_the_original_script(run):
    assert "3: " in run("-c 1", "no-such-program")[2].replace(":3: ", " 3: ")


def test_the_restart_count_is_set_only_after_a_restart(run):
    body = """echo ${SLURM_RESTART_COUNT-unset}; SHOAL_ATTEMPT=3 bash -c 'echo $SLURM_RESTART_COUNT'"""
    assert run("--requeue", body)[:2] == (0, ["unset", "2"])


@pytest.mark.parametrize(
    ("tasks", "line"),
    [
        (None, "scontrol requeue $SLURM_JOB_ID || :"),
        (None, "scontrol requeue JobId=$SLURM_JOBID | cat"),
        (None, "bash -c 'scontrol requeue 4,$SLURM_JOB_ID' || :"),
        ([0, 8], "scontrol requeue $SLURM_JOB_ID"),
        ([0, 8], "scontrol requeue $SLURM_ARRAY_JOB_ID"),
        ([0, 8], "scontrol requeue ${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID"),
    ],
)
def test_scontrol_requeue_of_the_own_job_writes_a_marker_and_the_script_continues(run, tmp_path, tasks, line):
    body = f"""set +e; requeue() {{ {line}; }}
        trap requeue USR1; trap 'env true; echo cleaned' EXIT
        kill -s USR1 $$; env true; echo finished"""
    code, lines, err = run("-c 1", body, tasks)
    assert (code, lines, "--retries" in err) == (0, ["finished", "cleaned"], True)
    assert any(tmp_path.rglob(REQUEUE_MARKER_FILE))


@pytest.mark.parametrize("other", ["1", "170", "117", "17_8", "123456700_8", "123456709", "4_17", ""])
def test_a_requeue_of_another_job_or_task_fails_without_ending_the_script(run, tmp_path, other):
    assert run("-c 1", f"scontrol requeue {other} || echo $?", [0, 8])[:2] == (0, ["127"])
    assert not any(tmp_path.rglob(REQUEUE_MARKER_FILE))


def test_subshell_that_gets_a_stop_signal_finishes_its_step_and_starts_no_further_step(run):
    body = """for each in 1 2; do srun sh -c 'kill -s URG $PPID; sleep 0.1; echo saved'; echo copied; done | cat"""
    assert run("-c 1", body)[1] == ["saved", "copied"]


# A step that tells its parent of a stop, as the keeper does, and then exits as a program that has saved its work.
STOPPED = "srun sh -c 'kill -s URG $PPID; sleep 0.1; exit {}'"


@pytest.mark.parametrize("form", ["{}", "{{ {}; }} & wait", "{{ {}; }} | cat"])
def test_stopped_step_skips_the_commands_after_and_but_not_those_after_a_semicolon(run, form):
    assert run("-c 1", form.format(f"{STOPPED.format(0)} && echo removed; echo skipped"))[1] == ["skipped"]
    assert run("-c 1", form.format(f"{STOPPED.format(0)}; echo $?"))[1] == ["143"]


def test_stopped_step_that_fails_still_ends_a_script_with_set_e(run):
    assert run("-c 1", f"{STOPPED.format(3)}; echo removed")[:2] == (3, [])


def test_no_later_step_of_a_stopped_script_succeeds(run):
    assert run("-c 1", f"{STOPPED.format(0)}; srun echo evaluated && echo removed")[1] == ["evaluated"]


# Two steps that print a variable while both run.
TOGETHER = """mkfifo begun end
    srun {0} sh -c 'echo {1}; echo >begun; read -r _ <end' &
    read -r _ <begun; srun {0} sh -c 'echo {1}'; echo >end; wait"""
NVIDIA = {"CUDA_VISIBLE_DEVICES": "2,3,5,7", "SHOAL_GPU_UUIDS": "a,b,c,d", "ZE_AFFINITY_MASK": "9999"}


@pytest.mark.parametrize(
    ("directives", "options", "seen"),
    [
        ("-n 4 --gpus-per-task=1", "-n1 --exact", ["2 a", "3 b"]),
        ("-n 2 --gpus-per-task=2", "-n1", ["2,3 a,b", "5,7 c,d"]),
        ("-G 4", "--gpus 2", ["2,3 a,b", "5,7 c,d"]),
        ("-G 4", "--gres=gpu:a100", ["2 a", "3 b"]),
        ("-G 4", "--gres=scratch:1,gpu:a100:2", ["2,3 a,b", "5,7 c,d"]),
        ("-G 4", "--overlap -G1", ["2,3,5,7 a,b,c,d"] * 2),
        ("-G 4", "", ["2,3,5,7 a,b,c,d"] * 2),
        ("-n 1 --gpus-per-task=4", "", ["2,3,5,7 a,b,c,d"] * 2),
    ],
)
def test_steps_that_ask_for_gpus_get_their_own(run, directives, options, seen):
    assert run(directives, TOGETHER.format(options, "$CUDA_VISIBLE_DEVICES $SHOAL_GPU_UUIDS"), **NVIDIA) == (
        0,
        seen,
        "",
    )


def test_steps_get_their_own_gpus_of_amd_and_intel(run):
    body = TOGETHER.format("-G1", "$ROCR_VISIBLE_DEVICES $HIP_VISIBLE_DEVICES")
    assert run("-G 2", body, ROCR_VISIBLE_DEVICES="1,3", HIP_VISIBLE_DEVICES="0,1")[1] == ["1 0", "3 0"]
    body = "rm begun end; " + TOGETHER.format("-G1", "$ZE_AFFINITY_MASK")
    assert run("-G 2", body, CUDA_VISIBLE_DEVICES="", ZE_AFFINITY_MASK="0,1")[1] == ["0", "1"]


def test_step_waits_until_enough_gpus_are_free(run):
    body = """mkfifo begun end
        sleep() { [ -e freed ] || { : >freed; echo >end; }; command sleep 0.05; }
        srun -G3 sh -c 'echo >begun; read -r _ <end; echo first' &
        read -r _ <begun; srun -G2 printenv CUDA_VISIBLE_DEVICES; srun -G8 printenv CUDA_VISIBLE_DEVICES"""
    code, (first, second, third), err = run("-G 4", body, **NVIDIA)
    assert (code, first, second.count(","), third, "waits for free GPUs" in err) == (0, "first", 1, "2,3,5,7", True)


def test_step_keeps_the_gpus_that_the_script_has_chosen(run):
    assert run("-G 4", "CUDA_VISIBLE_DEVICES=5 srun -G1 printenv CUDA_VISIBLE_DEVICES", **NVIDIA)[1] == ["5"]


COPIES = {"SHOAL_WORLD_SIZE": "2", "SHOAL_RANK": "1", "SHOAL_HOSTS": "beta.lab,alpha", "SHOAL_ADDRESSES": "::2,::1"}


def test_every_copy_finds_the_same_first_node(run):
    body = """first=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
        srun -w "$first" hostname; srun -N1 -n1 --nodelist="$first" hostname --ip-address
        srun -N1 -n1 hostname -s; srun -n1 -w alpha /bin/hostname -I; srun -n1 -r1 hostname"""
    assert run("-N 2", body, **COPIES) == (0, ["beta.lab", "::2", "beta", "::1", "alpha"], "")


@pytest.mark.parametrize("step", ["-w alpha echo ran", "-w gamma hostname", "-w alpha hostname -d"])
def test_srun_runs_nothing_else_on_a_chosen_node_of_copies(run, step):
    assert run("-N 2", f"srun -n1 {step}", **COPIES)[:2] == (2, [])


def test_srun_may_name_the_only_node(run):
    assert run("-c 1", "srun -w alpha echo ran")[:2] == (0, ["ran"])


def test_steps_of_one_task_wait_for_free_cpus(run):
    step = "mkdir a 2>/dev/null && own=a || { mkdir b && own=b; } || exit; sleep 0.3; rmdir $own; echo ran"
    body = f"for _ in 1 2 3; do srun -n1 sh -c '{step}' & done; wait"
    code, lines, err = run("-n 2 -c 2", body)
    assert (code, lines, err.count("waits for free CPUs") <= 1) == (0, ["ran"] * 3, True)


@pytest.mark.parametrize("fault", ['rm -r "$SHOAL_TMPDIR"', "echo() { false; }"], ids=["deleted", "full"])
def test_steps_run_although_their_locks_cannot_be_written(run, fault):
    body = f"sleep() {{ exit 9; }}; {fault}; srun -n1 /bin/echo first; srun -n1 -G1 /bin/echo second"
    assert run("-c 1", body, **NVIDIA)[:2] == (0, ["first", "second"])


def test_waiting_step_that_is_terminated_starts_neither_its_command_nor_the_next_step(run):
    body = """mkfifo begun end waits
        sleep() { echo >waits; command sleep "$@"; }
        srun --exact sh -c 'echo >begun; read -r _ <end' & read -r _ <begun
        { set +e; srun --exact echo first; srun echo second; } & read -r _ <waits
        kill $!; wait $! || echo $?; echo >end; wait"""
    assert run("-c 1", body)[1] == ["143"]


BOTH = "sh -c 'echo out; echo err >&2'"


@pytest.mark.parametrize(
    ("options", "in_file", "in_log"),
    [
        ("-o f", "out err", ""),
        ("-o f -e ./f", "out err", ""),
        ("-e f", "err", "out"),
        ("-o f -e all", "out", "err"),
        ("-o none -e f", "err", ""),
        ("-o 0", "earlier", "out err"),
        ("--open-mode=append -o f", "earlier out err", ""),
        ("-uof --open a", "earlier out err", ""),
    ],
)
def test_srun_writes_its_files_as_slurm_does(run, tmp_path, options, in_file, in_log):
    code, lines, err = run("-c 1", f"echo earlier >f; srun {options} {BOTH}")
    assert (code, (tmp_path / "f").read_text().split(), lines + err.split()) == (0, in_file.split(), in_log.split())


def test_srun_replaces_the_patterns_in_the_names_of_its_files(run, tmp_path):
    body = """srun -o logs/%x-%A_%3a.%s -e logs/%J true; srun -o logs/%N.%t.%s%% true; srun -o 'logs/\\%j' true
        echo data >in.8; srun -i in.%a cat; srun -i none cat"""
    assert run("-J train", body, [8], task=8) == (0, ["data"], "")
    names = {path.name for path in (tmp_path / "logs").iterdir()}
    assert names == {"train-123456700_008.0", "123456709.0", "alpha.0.1%", "%j"}


def test_task_prolog_sets_the_variables_of_its_step_only(run, tmp_path):
    (tmp_path / "setup").write_text("#!/bin/sh\necho 'export DATA=a $b'; echo unset OLD; echo print hello; echo noise")
    (tmp_path / "setup").chmod(0o755)
    body = """srun --task-prolog=./setup sh -c 'echo "$DATA${OLD-}"; cat'; echo ${DATA-$OLD}
        srun --task-prolog=false echo ran"""
    assert run("-c 1", body, OLD="old") == (1, ["hello", "a $b", "in", "old"], "")


@pytest.fixture
def quick_clock(tmp_path):
    """Returns a PATH whose `sleep` shortens the pauses of a step's timer. Its limit expires once `ready` exists."""
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/sleep").write_text(f"""#!/bin/sh
        case $1 in 1|0.*) exec /bin/sleep 0.01 ;; esac
        cd {tmp_path}; echo $1 >>limits; until [ -e ready ]; do /bin/sleep 0.02; done""")
    (tmp_path / "bin/sleep").chmod(0o755)
    return f"{tmp_path}/bin:{os.defpath}"


@pytest.mark.parametrize(("trap", "code"), [(":", "143"), ("trap exit\\ 0 TERM", "143"), ('trap "" TERM', "137")])
def test_step_and_its_children_are_stopped_at_its_time_limit_and_never_succeed(run, quick_clock, trap, code):
    step = f"sh -c '{trap}; /bin/sleep 300 & : >ready; wait; echo outlived'"
    result, lines, err = run("-c 1", f"srun -t 1 {step} || echo $?", PATH=quick_clock)
    assert (result, lines[-1], "srun --time" in err) == (0, code, True)


def test_time_limit_is_read_as_by_slurm_and_its_timer_ends_with_the_step(run, tmp_path, quick_clock):
    minutes = {"5": 5, "08:01": 9, "1:00:00": 60, "1-02": 1560, "0-0:09": 9, "2-00:00:30": 2881}
    step = "sh -c 'until [ -s limits ]; do /bin/sleep 0.02; done; cat limits; rm limits'"
    body = f"""for time in {" ".join(minutes)}; do srun --time $time {step}; done; srun -t0 true; srun -t UNLIMITED true
        ! grep -ls "$SHOAL_TMPDIR/expire[d]" /proc/[0-9]*/cmdline"""
    assert run("-c 1", body, PATH=quick_clock) == (0, [str(60 * each) for each in minutes.values()], "")
    assert not (tmp_path / "limits").exists()


def spellings(option):
    """Returns the ways to write an option, each with a value if it takes one."""
    name, letter = option.name, option.letter
    long, short = {
        Value.NONE: ([name], [letter, f"{letter}u"]),
        Value.OPTIONAL: ([name, f"{name}=1"], [letter, f"{letter}1"]),
        Value.REQUIRED: ([f"{name} 1", f"{name}=1"], [f"{letter} 1", f"-u{letter[1:]}1"]),
    }[option.value]
    return long + short if letter else long


def test_no_harmless_option_takes_a_word_of_the_command(run):
    harmless = [option for option in SRUN_OPTIONS if option.treatment is Treatment.HARMLESS]
    calls = [" ".join(spellings(option)[form % len(spellings(option))] for option in harmless) for form in range(4)]
    # An option that swallowed the `-n` after it would make `1` the command.
    calls = [re.sub(r"(?<=\S) (?=-)", " -n 1 ", call) for call in calls]
    assert [srun_problem(f"srun {call} echo ran", ONE_TASK) for call in calls] == [None] * 4
    assert run("-c 1", "\n".join(f"srun {call} echo ran" for call in calls)) == (0, ["ran"] * 4, "")


def test_options_of_recent_slurm_releases_are_accepted(run):
    call = "srun --consolidate-segments --spread-segments --resources flat:1 --extra x --cluster a --pty echo ran"
    assert (srun_problem(call, ONE_TASK), run("-c 1", call)) == (None, (0, ["ran"], ""))


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ("--wait-for-children", "no srun --wait-for-children"),
        ("--epi x", "no srun --epilog"),
        ("-uV", "no srun --version"),
        ("--site-switch", "no srun --site-switch"),
        ("--gpus-per 1", "no srun --gpus-per"),
        ("-Y", "no srun -Y"),
        ("-ln2", "tasks"),
        ("--ntasks-per-gpu=1", "tasks"),
    ],
)
def test_submit_and_the_shell_refuse_the_same_options(run, options, cause):
    code, lines, err = run("-G 2", f"srun {options} echo ran")
    assert (code, lines, cause in err) == (2, [], True)
    assert cause in srun_problem(f"srun {options} echo ran", ONE_TASK)[0]


@pytest.mark.parametrize("option", ["--time=2h", "--open-mode=new", "-o %b", "--jobid 5"])
def test_value_that_cannot_be_obeyed_fails_the_job(run, option):
    assert run("-c 1", f"srun --jobid $SLURM_JOB_ID echo own; srun {option} echo ran")[:2] == (2, ["own"])


def test_shell_has_code_for_exactly_the_obeyed_options():
    code = slurm_emulation_shell_code({}, SbatchDirectives("", "job.sh"), 0)
    cases = code.partition("shoal_apply_option() {")[2].partition("\n}")[0]
    obeyed = {option.name for option in SRUN_OPTIONS if option.treatment is Treatment.OBEYED}
    assert set(re.findall(r"--[a-z-]+(?=[|)])", cases)) == obeyed

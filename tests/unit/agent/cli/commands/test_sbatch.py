"""The `#SBATCH` lines of a script become the options of `submit`, as sbatch(1) defines them."""

import contextlib
import random
from types import SimpleNamespace

import pytest
from shoal.agent.cli.commands.jobs.options import build_job_options, parse_job_command_line
from shoal.agent.cli.commands.jobs.submit import submit
from shoal.agent.errors import Unreachable, UsageError
from shoal.agent.jobs.keeper.in_place import SLURM_PROLOGUE
from shoal.agent.jobs.model.options import JobOptions
from shoal.agent.jobs.model.spec import JobSpec, JobTerms
from shoal.agent.jobs.preparing.slurm.sbatch import SbatchDirectives, convert_log_pattern
from shoal.agent.jobs.preparing.slurm.sbatch_options import IGNORED_DIRECTIVES
from shoal.agent.jobs.preparing.slurm.script import JobScript, load_job_script
from shoal.agent.jobs.preparing.slurm.shell import with_slurm_emulation_prologue
from shoal.agent.jobs.queue.batch import BatchJob, validated_log_pattern
from shoal.capabilities import DeviceGroup, NodeCapabilities

SCRIPT = "#!/bin/bash -l\n# caf\u00e9\n#SBATCH -t 30\n\n#SBATCH --mem=1G\necho done\n"


class Cluster:
    def members(self, *_requirement, **_options):
        gpus = [DeviceGroup(kind="gpu", count=1, model=model) for model in ("a100", "rtx-2080-ti", "rtx-3090")]
        have = NodeCapabilities(devices=gpus)
        return [
            SimpleNamespace(name=name, only_for=None, node_id="", capabilities=have, get=have.labels.get)
            for name in ("gpu01", "gpu02", "login")
        ]

    def missing_node_names(self):
        return ["gpu03"]


def copied(batch):
    return batch.script.replace(SLURM_PROLOGUE.encode(), b"", 1)


@pytest.fixture
def read(tmp_path, monkeypatch):
    """Returns the options, the job and the warnings of a script."""
    monkeypatch.chdir(tmp_path)

    def read(content, *flags):
        (tmp_path / "job.sh").write_bytes(content if isinstance(content, bytes) else content.encode())
        options, script = (
            parse_job_command_line(submit.parser("submit"), [*flags, "job.sh", "x"]),
            load_job_script("job.sh"),
        )
        options = script.apply_directives(build_job_options(options).replace(each_line=options.each_line and ["a"]))
        options = script.apply_constraint(Cluster(), options)
        options = script.apply_gpu_type(Cluster(), script.apply_nodelist_and_exclude(Cluster(), options))
        terms = JobTerms(time_s=options.time)
        spec = JobSpec(arguments=[], directory=b"/data", variables={b"SLURM_JOB_ID": b"5"}, request={}, terms=terms)
        return options, script.add_script_to_job(BatchJob(spec=spec, after=options.after or ()), None), script.warnings

    return read


def script(*directives):
    return "#!/bin/sh\n" + "".join(f"#SBATCH {line}\n" for line in directives)


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("--time=30", {"time": 1800}),
        ("-t 10:00", {"time": 600}),
        ("-t1:02:03", {"time": 3723}),
        ("--time 1-12", {"time": 36 * 3600}),
        ("--time=1-0:30", {"time": 86400 + 1800}),
        ("--time=2-00:00:01  # two days, or -t 5", {"time": 2 * 86400 + 1}),
        ("--time=0", {"time": None}),
        ("--time=UNLIMITED", {"time": None}),
        ("--gres=gpu", {"gpus": 1, "cpus": "1", "memory": None}),
        ("--gres=gpu:2", {"gpus": 2}),
        ("--gres=gpu:0", {"gpus": None}),
        ("--gres=gpu:a100", {"gpus": 1}),
        ("--gres=gpu:2080ti", {"gpus": 1}),
        ("--gres=gpu:3090:2", {"gpus": 2}),
        ("--ntasks=1 --ntasks-per-node=4 -c 16", {"cpus": "16"}),
        ("--ntasks=1 --ntasks-per-node=4 --gpus-per-task=1", {"cpus": "1", "gpus": 1}),
        ("--ntasks=3 --ntasks-per-gpu=2", {"cpus": "3", "gpus": 2}),
        ("--gpus=2 --ntasks-per-gpu=1 -c 4", {"cpus": "8", "gpus": 2}),
        ("--gpus=4 --gpus-per-task=2 -c 3", {"cpus": "6", "gpus": 4}),
        ("--nodes=2 --ntasks=1 --gpus=2", {"gpus": 2, "copies": None}),
        ("--nodes=1-4 --mincpus=6", {"cpus": "6", "copies": None}),
        ("--ntasks-per-node=2 --gpus-per-task=2 --cpus-per-gpu=3", {"gpus": 4, "cpus": "12"}),
        ("--gpus-per-node=2 --mem-per-gpu=10g", {"gpus": 2, "memory": "20480MiB"}),
        ("-c4 --mem-per-cpu=500", {"cpus": "4", "memory": "2000MiB"}),
        ("--mem=16GB", {"memory": "16384MiB"}),
        ("--mem=100K", {"memory": "1MiB"}),
        ("--output=none --begin=now --input=/dev/null", {"log": "/dev/null"}),
        ("-J 'my job' --mem\u00a04G", {"name": "my job", "memory": "4096MiB"}),
        ('--job=a --job-name="b#1"', {"name": "b#1"}),
        ("--array=0-15:4%2", {"array": "0-15:4", "max_running": 2}),
        (
            "-a [1,3]%1 -o %x-%j.out -e %A_%3a.err",
            {"log": "job.sh-{number}_{task}.out", "error_log": "{number}_{task:03}.err"},
        ),
        ("-w gpu01, -x gpu[02-03,9],login", {"node": "gpu01", "avoid": ["gpu02", "gpu03", "login"]}),
        ("--nodelist=gpu[01-02]", {"node": None, "require": 'node.name in ("gpu01", "gpu02")'}),
        ("--nodelist= --exclude=", {"node": None, "require": None, "avoid": ()}),
        ("--exclude=gpu[0-1][1-2]", {"avoid": ["gpu01", "gpu02"]}),
        ("--tasks=3", {"cpus": "3"}),
        ("--task 3 --work=/data --cpus-per-t=2", {"cpus": "6"}),
        ("-vsc2 -Ot 5", {"cpus": "2", "time": 300}),
        ("--exclusive -c 4", {"whole_node": True, "whole_cores": False, "cpus": "4"}),
        ("--exclusive=user --mem=4G", {"whole_node": True, "memory": "4096MiB"}),
        ("--mem=0", {"whole_node": True, "memory": None}),
        ("--mem-per-cpu=0G", {"whole_node": True, "memory": None}),
        ("-n 8 --hint=nomultithread --mem-per-cpu=1", {"whole_cores": True, "cpus": "8", "memory": "8MiB"}),
        ("--threads-per-core=1", {"whole_cores": True, "whole_node": False}),
        ("--ntasks-per-core=1", {"whole_cores": True}),
        ("--hint=multithread --threads-per-core=2", {"whole_cores": False}),
        ("--constraint=", {"require": None}),
        ("-p gpu --time-min=5 -c 2", {"cpus": "2", "time": None}),
    ],
)
def test_sbatch_directive_sets_the_matching_submit_options(read, line, expected):
    options = read(script(line))[0]
    assert {name: getattr(options, name) for name in expected} == expected


def test_command_line_flags_override_directives_and_the_values_derived_from_them(read):
    content = script("-c 2 --mem-per-cpu=1G -t 5 -a 0-3 -d afterany:4 -J a -o %x.out -G 1")
    flags = ("--cpus", "8", "--time", "30s", "--each-line", "f", "--after", "9", "--name", "b", "--gpus", "0")
    options, batch, _ = read(content, *flags)
    assert (options.memory, options.time, options.array, options.log, options.gpus) == (
        "8192MiB",
        30,
        None,
        "b.out",
        0,
    )
    assert (batch.after, batch.after_any) == (["9"], ())
    exported = {name: value for name, value in batch.spec.variables.items() if name.startswith(b"SLURM")}
    assert exported == {b"SLURM_SUBMIT_DIR": b"/data", b"SLURM_CPUS_PER_TASK": b"8"}


@pytest.mark.parametrize(
    ("flags", "whole"),
    [("--cpus 8", (True, False)), ("--memory 8GiB", (True, True)), ("--cpus 8 --memory 8GiB", (False, False))],
)
def test_amount_on_the_command_line_replaces_a_whole_node_or_whole_cores(read, flags, whole):
    options = read(script("--exclusive --mem=0 --hint=nomultithread"), *flags.split())[0]
    assert (options.whole_node, options.whole_cores) == whole


def test_worker_gets_neither_a_whole_node_nor_whole_cores(read):
    with pytest.raises(UsageError, match=r"^line 2 of job\.sh: --exclusive asks for a whole node"):
        read(script("--exclusive"), "--publish", "web")
    options, _, (warning,) = read(script("--hint=nomultithread"), "--publish", "web")
    assert (options.whole_cores, "--hint is ignored" in warning) == (False, True)


def test_depend_and_chdir_directives_set_dependencies_and_working_directory(read):
    batch = read(script("--depend=afterok:1:2_3,afterany:4,5", "--chdir ../runs"))[1]
    assert (batch.after, batch.after_any, batch.spec.directory) == (["1", "2_3"], ["4", "5"], b"/runs")


@pytest.mark.parametrize("line", ["--chdir=/elsewhere", "-D runs"])
def test_cwd_flag_overrides_the_chdir_directive(read, line):
    assert read(script(line), "--cwd", "/data")[1].spec.directory == b"/data"


def test_service_of_an_earlier_release_keeps_its_directory():
    installed = JobScript("job.sh", script("-D /runs"), is_lenient=True)
    installed.apply_directives(JobOptions(command=["job.sh"], cwd="/data"))
    spec = JobSpec(arguments=[], directory=b"/data", variables={}, request={}, terms=JobTerms())
    assert installed.add_script_to_job(BatchJob(spec=spec), None).spec.directory == b"/runs"


@pytest.mark.parametrize(
    "line",
    [
        "--time=2h", "--time=1:2:3:4", "--time=999-0", "--time", "--mem = 4G", "--mem=4,5G", "--mem=$MEM", "-c 0",
        "-c four", "--gres=gpu:", "--gres=gpu=2", "--gres=gpu:a100:x", "--gpus=0.5", "--array=5-1", "--array=0-9%",
        "--array=0-999999999", "-d singleton", "-d afternotok:3", "-d afterok:1?afterok:2", "-d afterok:$JOB",
        "-J 'open", "-J two words", "\u2013mem=4G", "time=30", "--exclude=gpu01,gpu[02", "--signal=NOPE",
        "--exclude=n[1-99999999999999999999]", "-x n[1-9999]" + "[1-1]" * 300, "--open-mode=new", "--ntasks-per-gpu=0",
        "-N 1 -n 8 --ntasks-per-node=4", "--hint=fast", "-C 'a&'", "-C (a|b", "-C [a|b)", "-C 'a b'", "-C a*",
        "-C " + "(" * 5000,
    ],
)  # fmt: skip
def test_invalid_directive_is_rejected_with_its_line_number(read, line):
    with pytest.raises(UsageError, match=r"^line 3 of job\.sh: "):
        read(script("-c 1", line))


def test_ignored_directive_gets_a_warning_with_its_line_number(read):
    lines = [
        script("-x gpu01,n[1-9]", "--signal=USR1").strip(),
        "##SBATCH --commented-out",
        " #SBATCH -c 2",
        "true",
        "#SBATCH -t 5",
    ]
    options, _, warnings = read("\n".join(lines))
    expected = {"names n1, n2, n3, ...": 2, "no --time": 3, "begin the line": 5, "first command": 7}
    assert {word: int(text.split()[1]) for text in warnings for word in expected if word in text} == expected
    assert (len(warnings), options.cpus, options.time) == (len(expected), "1", None)


@pytest.mark.parametrize(("typed", "meant"), [("gpu", "gpus"), ("tiem", "time"), ("cpu-per-task", "cpus-per-task")])
def test_mistyped_directive_is_refused_with_the_closest_valid_name(read, typed, meant):
    with pytest.raises(UsageError, match=rf"^line 2 of job\.sh: .*--{typed}\b.*--{meant}\b"):
        read(script(f"--{typed}=1"))


def test_bookkeeping_and_the_options_of_plugins_are_ignored(read):
    options = [f"--{name}" for name in (*IGNORED_DIRECTIVES, "part", "mail", "x11", "auks")]
    assert read(script(*(f"{option}=1" for option in options)))[2] == [f"job.sh: ignored: {', '.join(options)}"]


@pytest.mark.parametrize(
    ("line", "named", "flags"),
    [
        ("-C avx512", "--constraint", "--require avx512"),
        ("--const=avx512", "--constraint", "--on gpu01"),
        ("-L matlab:1", "--licenses", "--resource matlab=1"),
        ("--gres=gpu:1,scratch:10G", "scratch:10G", "--resource scratch=10"),
        ("--tres-per-task=gres/gpu:1", "--tres-per-task", "--gpus 1"),
        ("-F hosts", "--nodefile", "--on gpu01"),
        ("--gres=gpu:h100:1", "h100", "--require gpu_name=*A100*"),
        ("--gres=gpu:h100:1", "h100", "--gpus 0"),
        ("-G a100:3,3090:1", "a100, 3090", "--require gpu[model=a100]"),
        ("-w elsewhere", "elsewhere", "--on gpu01"),
        ("-N 2", "--nodes", "--copies 1"),
        ("-n 8 --ntasks-per-node=4", "2 nodes", "--copies 2"),
        ("-o %A_%b.out", "%b", "--log out"),
        ("-e %r.err", "%r", "--error-log err"),
    ],
)
def test_directive_that_cannot_be_obeyed_is_refused_unless_a_flag_replaces_it(read, line, named, flags):
    with pytest.raises(UsageError, match=r"^line 3 of job\.sh: ") as refusal:
        read(script("-t 5", line))
    assert named in refusal.value.message
    assert read(script("-t 5", line), *flags.split())[2] == []


@pytest.mark.parametrize(
    ("line", "other_flags", "hinted"),
    [
        ("-G 1 --gres=gpumem:40g", "--require fast --gpus 1 --resource a=1", "--gpu-memory 40G"),
        ("--gres=shard:1", "--require fast --resource shard=1", "--gpus 0.25"),
        ("--gres=mps:25", "--require fast", "--gpu-memory 6GiB"),
        ("--gres=scratch:10G", "--require fast --resource matlab=1", "--resource scratch="),
        ("-L matlab@db:1,ansys", "--resource matlab=1", "--resource ansys="),
        ("--tres-per-task=cpu=2,gres/gpu=1", "--cpus 2", "--gpus"),
    ],
)
def test_only_the_flag_that_the_hint_names_replaces_a_resource(read, line, other_flags, hinted):
    with pytest.raises(UsageError, match="shoal cannot obey") as refusal:
        read(script(line), *other_flags.split())
    assert hinted in refusal.value.hint
    flag, _, value = hinted.replace("=", "=1").partition(" ")
    assert read(script(line), *other_flags.split(), flag, value or "1")[2] == []


def test_share_of_a_gpu_keeps_its_type(read):
    assert read(script("--gres=shard:a100:1"), "--gpus", "0.25")[0].require == "gpu[model in (a100)]"


def test_requirement_does_not_drop_a_choice_of_nodes_in_silence(read):
    with pytest.raises(UsageError, match="--nodefile"):
        read(script("-F hosts"), "--require", "fast")
    assert "names elsewhere" in read(script("-w elsewhere"), "--require", "fast")[2][0]


@pytest.mark.parametrize(
    ("body", "variables", "line"),
    [
        ("set -e\nmodule load python/3.11\nmodule list", {}, 4),
        ("cd data && ml cuda", {}, 3),
        ("module load cuda", {b"LMOD_CMD": b"/opt/lmod"}, None),
        (". /etc/profile.d/modules.sh\nmodule load cuda", {}, None),
        ("command -v module && module load cuda", {}, None),
        ("python -m module load; echo module load # module load", {}, None),
    ],
)
def test_module_gets_a_warning_unless_the_job_may_have_it(body, variables, line):
    job_script = JobScript("job.sh", script("-c 1") + body)
    job_script.add_script_to_job(BatchJob(spec=JobSpec(directory=b"/", variables=variables, request={})), None)
    assert [int(warning.split()[1]) for warning in job_script.warnings] == ([line] if line else [])


@pytest.mark.parametrize("line", ["--hold", "-H", "--test-only", "--begin=16:00", "--container=/image", "-i data"])
def test_directive_that_no_flag_replaces_is_always_refused(read, line):
    with pytest.raises(UsageError, match=r"^line 2 of job\.sh: shoal cannot obey --"):
        read(script(line), "--require", "fast", "--cpus", "2")


@pytest.mark.parametrize(
    ("flags", "strategy"),
    [("", "strict_spread"), ("--strategy spread", "strict_spread"), ("--strategy strict_pack", "strict_pack")],
)
@pytest.mark.parametrize("line", ["-N 2 -n 4", "-n 4 --ntasks-per-node=2"])
def test_each_copy_of_a_script_for_two_nodes_gets_its_own_node_and_half_of_the_resources(read, line, flags, strategy):
    options = read(script(f"{line} --gpus=8 -c 3"), "--copies", "2", *flags.split())[0]
    assert (options.strategy, options.gpus, options.cpus) == (strategy, 4, "6")


@pytest.mark.parametrize(
    ("value", "inherited"),
    [("NONE", set()), ("B=3", set()), ("A,B=3", {"A"}), ("ALL,B=3", None), ("all", None)],
)
def test_export_directive_decides_which_variables_the_job_inherits(read, monkeypatch, value, inherited):
    for name in ("A", "B", "HOME", "PATH", "SHOAL_CONFIG"):
        monkeypatch.setenv(name, "mine")
    options, batch, _ = read(script(f"--export={value}"))
    kept = options.env and {name for name, text in options.env.items() if text == "mine"}
    assert kept == (None if inherited is None else {"HOME", "SHOAL_CONFIG", *inherited})
    assert batch.spec.variables.get(b"B") == (b"3" if "B=3" in value else None)


@pytest.mark.parametrize(
    "content",
    [
        script("-c 1", "-J Gr\u00f6\u00dfe").encode("latin-1"),
        (script("-c 1") + "echo \ud83d done\n").encode("utf-16", "surrogatepass"),
    ],
)
def test_script_that_cannot_be_decoded_is_refused_with_its_line(read, content):
    with pytest.raises(UsageError, match=r"^line 3 of job\.sh.* is not UTF-"):
        read(content)


def test_script_with_a_very_long_line_is_checked_without_hanging(read):
    content = f"{SCRIPT}echo {'0a' * 400_000}\nsqueue\n"  # this took hours when each pattern read all of it
    assert read(content)[2] == ["line 8 of job.sh: shoal has no squeue; remove it, or use shoal jobs"]


def test_harmless_ignored_directives_are_listed_in_a_single_warning(read):
    warnings = read(script("-p gpu -A lab", "--mail-type=END", "--mail-type=FAIL", "--no-requeue", "--export=ALL"))[2]
    assert warnings == ["job.sh: ignored: -p, -A, --mail-type"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [("USR1", ("SIGUSR1", 60, False)), ("B:SIGTERM@90", ("SIGTERM", 90, True)), ("R:2@5", ("SIGINT", 5, False))],
)
def test_signal_directive_sets_the_signal_sent_before_the_time_limit(read, text, expected):
    terms = read(script(f"--signal={text} -t 5"))[1].spec.terms
    assert (terms.warning_signal, terms.warning_s, terms.warns_shell) == expected


def test_requeue_directive_retries_lost_tasks_but_not_failed_or_timed_out_tasks(read):
    batch = read(script("--requeue --export=ALL,MODE=a=b"))[1]
    assert [batch.should_retry(state, 0) for state in ("lost", "failed", "timeout")] == [True, False, False]
    assert batch.spec.variables[b"MODE"] == b"a=b"


@pytest.mark.parametrize(
    ("line", "word"),
    [
        ("A=1 srun train $SLURM_JOB_ID ${SLURM_X:-1} $SLURM_SUBMIT_DIR", None),
        ("time srun -n1 bash -c 'echo $SLURM_PROCID' # env", None),
        ("srun env A=1 timeout 5 train", None),
        ("HOST=$(scontrol show hostnames $SLURM_JOB_NODELIST)", None),
        ("export SLURM_JOB_ID; python -c 'os.environ[\"SLURM_JOB_ID\"]'", None),
        ("bash inner.sh; . inner.sh", None),
        ("command -v srun && echo 'sbatch is there' # $SLURM_X; sbatch it", None),
        ("srun -u python -n 4 --environment x", None),
        ("sh -c 'rm -rf $SLURM_TMPDIR/*'", None),
        ("true && srun -u -n 4 train", "several tasks"),
        ("seff $SLURM_JOB_ID", "no seff"),
        ("scontrol show job $SLURM_JOB_ID", "shoal jobs"),
        ("sh -e bashful.sh", "bashful.sh: SLURM_JOB_ID will not be set"),
        ('"${SLURM_SUBMIT_DIR}"/inner.sh', "inner.sh: SLURM_JOB_ID will not be set"),
        ("bash limited.sh", "limited.sh: srun is a function"),
        ("echo $SLURM_ARRAY_TASK_ID", "SLURM_ARRAY_TASK_ID will be empty"),
        ("srun sh -c 'rm -rf s/$SLURM_JOB_ID'", "add: export SLURM_JOB_ID"),
        ("export RUN=$SLURM_JOB_ID; python train.py", "train.py: SLURM_JOB_ID will not be set"),
        ("sh inner.sh", "inner.sh: SLURM_JOB_ID will not be set"),
        ("trap 'scontrol requeue $SLURM_JOB_ID' USR1", "--retries"),
        ("srun --gpus=1 a & srun --gpus=1 b &", None),
    ],
)
def test_use_of_slurm_variables_or_srun_outside_the_script_shell_gets_a_warning(read, tmp_path, line, word):
    (tmp_path / "train.py").write_text("os.environ.get('SLURM_JOB_ID', 0); os.environ['SLURM_SUBMIT_DIR']")
    (tmp_path / "inner.sh").write_text("rm -rf scratch/$SLURM_JOB_ID")
    (tmp_path / "bashful.sh").write_text("#!/bin/bash\nrm -rf scratch/$SLURM_JOB_ID")
    (tmp_path / "limited.sh").write_text("timeout 1h srun train $SLURM_JOB_ID; bash limited.sh")
    warnings = read(script(f"-D {tmp_path}") + line)[2]
    assert [word in each and each.startswith("line 3 ") for each in warnings] == ([True] if word else [])


def test_non_shell_script_that_uses_slurm_gets_a_warning(read):
    program = "#!/usr/bin/env python3\n#SBATCH -c 1\nos.system('srun train ' + os.environ['SLURM_JOB_ID'])\n"
    _, batch, warnings = read(program)
    assert (batch.script, len(warnings)) == (program.encode(), 2)


@pytest.mark.parametrize(
    ("body", "problem"),
    [
        ("srun train", "several tasks"),
        ("cd data || exit 1\nif true; then\necho 'if'\nfi\nA=1 time srun -u train", "several tasks"),
        ("for seed in 1 2; do\n  srun -n $SLURM_NTASKS train", "several tasks"),
        ("EXE=./train\nsrun $EXE", "several tasks"),
        ("cat <<END\nsrun a\nEND\nloss=$(srun train)", "several tasks"),
        ("srun -n1 --environment=image train", "no srun --environment"),
        ('srun -n1 -J "a b" -o $(date +%F).log --epilog=tidy train', "no srun --epilog"),
        ("timeout 1h srun -n1 train", "behind timeout"),
        ("exec srun -n1 train", "behind exec"),
        ("/usr/bin/srun -n1 train", "behind a path"),
    ],
)
def test_srun_that_is_sure_to_fail_is_refused_with_its_line(read, body, problem):
    with pytest.raises(UsageError, match=rf"^line {3 + body.count('\n')} of job\.sh: .*{problem}"):
        read(script("-n 4") + body)


@pytest.mark.parametrize(
    "body",
    [
        'if [ "$SLURM_NNODES" -gt 1 ]; then\n  srun train\nelse\n  train\nfi',
        "case $1 in\nmpi)\n  srun train ;;\nesac",
        "launch() {\n  srun train\n}",
        '[ "$1" = mpi ] &&\n  srun train',
        "cat >next.sh <<-'END'\nsrun train\nEND",
        'echo "usage:\nsrun train\n"',
        "train\nexit 0\nsrun train",
        'ARGS="-n 1"\nsrun $ARGS train',
        'srun() { "$@"; }\nsrun train',
    ],
)
def test_failing_srun_that_the_script_may_not_reach_gets_only_a_warning(read, body):
    assert ["several tasks" in warning for warning in read(script("-n 4") + body)[2]] == [True]


@pytest.mark.parametrize(
    ("line", "body"),
    [("-n 4", "srun -n 1 train"), ("-n 4", 'srun -n "$N" train'), ("--tasks=4", "srun --ntasks-per-node=1 train")],
)
def test_srun_that_may_start_a_single_task_is_accepted(read, line, body):
    assert read(script(line) + body)[2] == []


@pytest.mark.parametrize("first", ["/bin/bash", "/bin/bash -l", "/usr/bin/env -S bash -o pipefail"])
def test_a_job_without_a_name_is_listed_by_its_script(read, first):
    assert read(f"#!{first}\n#SBATCH -c 1\n")[1].spec.request["note"] == "bash job.sh"


@pytest.mark.parametrize("content", [SCRIPT, script("-t 30")])
def test_stored_copy_of_a_job_script_can_be_submitted_again_unchanged(read, tmp_path, monkeypatch, content):
    first = read(content)[1]
    (tmp_path / "job.sh").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    options, again, warnings = read(first.script)
    assert (options.time, again.script, warnings) == (1800, first.script, [])


@pytest.mark.parametrize(
    "content",
    [
        SCRIPT.encode(),
        SCRIPT.replace("\n", "\r\n").encode("utf-8-sig"),
        SCRIPT.replace("\n", "\r\n").encode("utf-16"),
        SCRIPT.encode("utf-16-le"),
        SCRIPT.replace("\n", "\r").encode(),
        SCRIPT.replace("30\n", "30\r\n").encode(),
    ],
)
def test_script_is_parsed_the_same_in_any_encoding_and_line_ending(read, content):
    options, batch, warnings = read(content)
    assert (options.command, options.time, options.memory) == (["/bin/bash", "-l", "job.sh", "x"], 1800, "1024MiB")
    assert (copied(batch), batch.script_at, warnings) == (SCRIPT.encode(), 2, [])


@pytest.mark.parametrize("content", [SCRIPT.encode("latin-1"), SCRIPT.encode() + b"exit\n\x1f\x8b\0\r\n\xff"])
def test_script_with_latin_1_or_binary_content_is_copied_unchanged(read, content):
    assert copied(read(content)[1]) == content


@pytest.mark.parametrize(("content", "error"), [("#SBATCH -c 1\n", "line 1 "), (SCRIPT + "#" * (1 << 20), "limit")])
def test_script_without_a_shebang_or_over_the_size_limit_is_rejected(read, content, error):
    with pytest.raises(UsageError, match=error):
        read(content)


@pytest.mark.parametrize("content", [b"#!/bin/sh\ntrue\n", b"\x7fELF\0\n#SBATCH -c 1\n", b"\0asm\1"])
def test_executable_without_directives_is_not_loaded_as_a_job_script(tmp_path, content):
    (path := tmp_path / "run.sh").write_bytes(content)
    path.chmod(0o755)
    assert load_job_script(str(path)) is None


@pytest.mark.parametrize("content", [b"#!/bin/sh\r\ntrue\r\n", b"\xef\xbb\xbf#!/bin/sh\ntrue\n"])
def test_an_executable_script_from_windows_is_copied(tmp_path, content):
    (path := tmp_path / "run").write_bytes(content)
    path.chmod(0o755)
    assert load_job_script(str(path)) is not None


@pytest.mark.parametrize(
    ("pattern", "path"),
    [
        ("%u/%x.%4j.%N", b"/ann/a_{b}.0017.n"),
        ("{}%%j%z", b"/{}%j%z"),
        ("\\%j", b"/%j"),
        ("100%", b"/100%"),
        ("%10j.%12A", b"/0000000017.0000000017"),
    ],
)
def test_slurm_filename_pattern_expands_to_the_expected_log_path(pattern, path):
    converted = validated_log_pattern(convert_log_pattern(pattern, name="a/{b}", user="ann", is_array=False).encode())
    batch = BatchJob(spec=JobSpec(directory=b"/"))
    assert batch.expand_log_pattern(converted, {"number": 17, "node": "n"}) == path


def test_random_directives_are_either_parsed_or_rejected_with_a_usage_error():
    chance, read = random.Random(41), 0
    options = [
        "-t",
        "-a",
        "-d",
        "-N",
        "-n",
        "-G",
        "--gres=gpu",
        "--gres",
        "--mem",
        "--mem-per-cpu",
        "-x",
        "--signal",
        "--x",
        "-",
    ]
    for _ in range(3000):
        pieces = chance.choices([*"012:-,%=G. '\\#\u0663", "afterok:", "9" * 30], k=chance.randrange(5))
        with contextlib.suppress(UsageError):
            amounts = SbatchDirectives(script(chance.choice(options) + "".join(pieces)), "f").resources_per_node(
                None, None
            )
            assert all(type(amount) is int and amount >= 0 for amount in amounts)
            read += 1
    assert read > 100


def test_flags_after_a_slurm_script_get_a_warning(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)

    def warnings(content, *words):
        (tmp_path / "job.sh").write_text(content)
        with pytest.raises(Unreachable):
            submit.main("submit", ["--socket", "none.sock", *words])
        return capsys.readouterr().err

    assert "job.sh gets --time, --gpus among" in warnings(script("-t 5"), "job.sh", "--time", "2h", "--gpus=1")
    assert warnings(script("-t 5"), "--time", "2h", "job.sh", "--epochs", "3") == ""
    assert warnings(script(), "job.sh", "--time", "2h") == ""


@pytest.mark.parametrize(
    ("line", "flags", "truncated"),
    [
        ("-o out -e err", "", (True, True)),
        ("-o out --open-mode=truncate", "--error-log err", (True, False)),
        ("-o out -e err", "--log mine", (False, True)),
        ("-o out -e err --open-mode=append", "", (False, False)),
    ],
)
def test_only_the_files_that_the_script_names_are_truncated(read, line, flags, truncated):
    batch = read(script(line), *flags.split())[1]
    assert (batch.truncates_log, batch.truncates_error_log) == truncated


def test_job_that_resubmits_its_stored_script_gets_a_new_copy_also_without_directives(tmp_path):
    text = '#!/bin/sh\nshoal submit "$0"\n'
    stored = tmp_path / "copy"
    stored.write_text(with_slurm_emulation_prologue(text))
    stored.chmod(0o700)
    assert load_job_script(str(stored)) is not None

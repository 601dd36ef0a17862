"""A job gets cards that its program can use, or its user a warning."""

import os
from types import SimpleNamespace

import pytest
from shoal.agent.cli.requirement_hints import gpu_hints_for_job
from shoal.agent.jobs.model.options import JobOptions
from shoal.agent.jobs.preparing.gpu_programs import thread_oversubscription_hints
from shoal.agent.jobs.preparing.submission import build_submission
from shoal.capabilities import DeviceGroup, NodeCapabilities
from shoal.capabilities.values.devices import model_matches_name

CARDS = {"old": ("tesla-p40", 601), "new": ("a100-sxm4-80gb", 800)}
VLLM = "vllm serve Qwen/Qwen3-4B"


class Cluster:
    def hello(self):
        return {"calls": ["models"]}

    def members(self, *_requirement, **_options):
        for name, (model, compute) in CARDS.items():
            have = NodeCapabilities({}, [DeviceGroup(kind="gpu", model=model, compute=compute)])
            yield SimpleNamespace(name=name, only_for=None, node_id="0" * 32, capabilities=have)


@pytest.fixture
def job(tmp_path):
    """Returns the requirement and the warnings of a command, or of a script with these lines."""

    def job(text, **options):
        (tmp_path / "job").write_text(f"#!/bin/bash\n{text}")
        (tmp_path / "job").chmod(0o755)
        command = ["./job"] if "\n" in text else ["env", *text.split()]
        made = build_submission(Cluster(), JobOptions(command=command, cwd=str(tmp_path), **options))
        return made.batch.spec.request.get("requirement"), "\n".join(made.warnings)

    return job


@pytest.mark.parametrize(
    ("text", "options", "warning"),
    [
        ("ollama serve", {}, "ollama gets no GPU; add --gpus 1"),
        ("text-generation-launcher --model-id a/b", {"cpus": 4}, "TGI gets no GPU"),
        ("python -m sglang.launch_server", {"model": "qwen3:8b"}, "SGLang fills each GPU"),
        (VLLM, {"gpus": "0.5"}, "--gpu-memory-utilization 0.5"),
        (VLLM, {"gpu_memory": "8GiB"}, "--gpu-memory-utilization,"),
        (VLLM, {"node": "old"}, "compute capability 7.5"),
        ("exec vllm \\\r\n  serve a/b\r\n", {"model": "qwen3:8b"}, "vLLM fills each GPU"),
        ("python app.py", {"model": "qwen3:8b", "publish": "web"}, "may share a GPU"),
        ("docker run --rm --gpus=all image", {"gpus": 1}, "SHOAL_GPU_UUIDS"),
        ("#SBATCH -N 2\ntrue && srun -N1 -n1 -w $first ray start\n", {"copies": 2}, "srun --nodelist cannot choose"),
        ("#SBATCH -N 2\nexport MASTER_ADDR=$(hostname -s)\n", {"copies": 2}, "$(hostname) differs"),
        ("#SBATCH -c 1\npython -c 'os.getenv(\"SLURM_JOB_ID\", 0)'\n", {}, "add: export SLURM_JOB_ID"),
        ("#SBATCH -c 1\npython -c '\"SLURM_STEP_ID\" in os.environ'\n", {}, "SLURM_STEP_ID will not be set"),
    ],
)
def test_inference_server_command_with_unsuitable_gpu_options_gives_a_warning(job, text, options, warning):
    assert warning in job(text, **options)[1]


@pytest.mark.parametrize(
    ("text", "options"),
    [
        (VLLM, {}),
        ("ollama serve", {"gpus": 0}),
        ("#SBATCH -N 2\nip=$(srun -N1 -n1 -w $first hostname -i)\n", {"copies": 2}),
        ("ollama serve", {"gpus": 0.5}),
        ("python -m sglang.launch_server", {"gpus": "8"}),
        (f"{VLLM} --gpu_memory_utilization=0.4", {"gpus": 0.5}),
        ("# ollama serve\npkill -f 'vllm serve'\n", {}),
        ("python app.py", {"model": "qwen3:8b"}),
        ("#SBATCH -N 2\necho on $(hostname)\nsrun work -w 3\n", {"copies": 2, "strategy": "strict_spread"}),
        ("#SBATCH -N 2\n", {"copies": 2, "rules": {"anti_affinity": {"label": "rack"}}}),
        ("#SBATCH -N 1\n", {"copies": 2}),
        ("#SBATCH -c 1\nhead=$(hostname)\nsrun work &\nwait\n", {}),
        ("#SBATCH -c 1\nsrun a 'b&c' 2>&1 && srun d &>log\n", {}),
    ],
)
def test_inference_server_command_with_suitable_gpu_options_gives_no_warning(job, text, options):
    assert job(text, **options)[1] == ""


@pytest.mark.parametrize(
    "text",
    [
        "deepspeed train.py",
        "A=1 .venv/bin/deepspeed --master_port 1 train.py",
        "conda run -n lab deepspeed train.py",
        "#SBATCH -c 1\ncd work && srun deepspeed $FLAGS train.py\n",
        "torchrun --nproc-per-node 2 \\\n  --standalone train.py\n",
        "python -m torch.distributed.run --standalone train.py",
    ],
)
def test_distributed_job_gets_a_warning_if_its_replicas_would_train_independently(job, text):
    assert "each copy trains alone" in job(text, copies=2, distributed=True)[1]
    assert job(text, copies=2)[1] == job(text, distributed=True)[1] == ""


@pytest.mark.parametrize(
    "text",
    [
        "torchrun train.py --standalone",
        "python train.py --strategy deepspeed --deepspeed zero.py",
        "conda run -n deepspeed python train.py",
        "deepspeed -H hosts --no_ssh train.py",
        "FLAGS=--hostfile=hosts\ndeepspeed $FLAGS train.py\n",
        "if several; then torchrun train.py; else torchrun --standalone train.py; fi\n",
        "pip install deepspeed -q\necho deepspeed train.py\npython train.py  # torchrun --standalone\n",
    ],
)
def test_distributed_job_whose_copies_train_together_gives_no_warning(job, text):
    assert job(text, copies=2, distributed=True)[1] == ""


@pytest.mark.parametrize(
    ("command", "options", "threads"),
    [
        ("torchrun --nproc-per-node 2 train.py", {}, 4),
        ("python -m torch.distributed.run --nproc_per_node=3 train.py", {"cpus": "8500m"}, 2),
        ("torchrun --nproc-per-node 16 train.py", {}, 1),
        ("torchrun --nproc-per-node gpu train.py", {}, 2),
        ("torchrun --nproc-per-node $GPUS train.py", {}, 2),
        ("torchrun train.py", {"distributed": True}, None),
        ("torchrun --nproc-per-node 8 train.py", {"distributed": True}, 1),
        ("torchrun --nproc-per-node 2 train.py", {"env": {"OMP_NUM_THREADS": "16", "SHOAL_THREADS": "16"}}, 4),
        ("torchrun --nproc-per-node 2 train.py", {"env": {"OMP_NUM_THREADS": "8"}}, None),
        ("OMP_NUM_THREADS=8 torchrun --nproc-per-node 2 train.py", {}, None),
        ("torchrun --nproc-per-node 2 train.py", {"cpus": None}, None),
        ("torchrun --nproc-per-node 2 train.py", {"cpus": 1}, None),
        ("torchrun --nproc-per-node 1 train.py", {"distributed": True}, None),
        ("torchrun train.py --nproc-per-node 2", {}, None),
        ("torchrun train.py", {"distributed": True, "gpus": 1}, None),
        ("echo torchrun --nproc-per-node 2 train.py", {}, None),
    ],
)
def test_torchrun_job_gets_an_omp_num_threads_hint_that_divides_cpus_among_ranks(command, options, threads):
    options = {"cpus": 8, "gpus": 4, "env": {"PATH": os.defpath}} | options
    made = build_submission(Cluster(), JobOptions(command=["env", *command.split()], **options))
    shares = [hint.rpartition(", set ")[2] for hint in thread_oversubscription_hints(made.batch.spec)]
    assert shares == ([f"OMP_NUM_THREADS={threads}"] if threads else [])
    assert "OMP_NUM_THREADS" not in " ".join(made.warnings)


def test_script_of_a_service_from_an_earlier_release_runs_despite_refused_directives(tmp_path):
    lines = "--gpu=1 -c 3", "-C fast", "-N 2", "--gres=gpu:h100", "--signal=NOPE", "-o %r", "--export=NONE"
    (tmp_path / "job").write_text("#!/bin/bash\n" + "".join(f"#SBATCH {line}\n" for line in lines))
    made = build_submission(Cluster(), JobOptions(command=["./job"], cwd=str(tmp_path), has_lenient_script=True))
    assert sorted(int(warning.split()[1]) for warning in made.warnings) == [2, 3, 4, 5, 6, 7]
    assert (made.batch.spec.request["cpus"], b"PYTEST_CURRENT_TEST" in made.batch.spec.variables) == ("3", True)


def test_submission_warns_that_replicas_train_independently():
    made = build_submission(Cluster(), JobOptions(command=["env", "deepspeed", "train.py"], copies=2, distributed=True))
    assert len(made.warnings) == 1


@pytest.mark.parametrize(
    ("text", "options", "requirement"),
    [
        (VLLM, {}, "gpu[not compute<=7.4]"),
        (f"{VLLM}\n", {"gpus": 2, "require": "gpu[numa=0]*2"}, "gpu[numa=0, not compute<=7.4]*2"),
        (VLLM, {"require": "gpu[model=*P40]"}, "gpu[model=*P40]"),
        (VLLM, {"node": "old"}, None),
        (VLLM, {"gpus": 0}, None),
        ("#SBATCH --gres=gpu:A100:2\n", {}, "gpu[model in (a100-sxm4-80gb)]"),
        ("#SBATCH --gres=gpu:a100:2\n", {"require": "gpu_name=*P40"}, "gpu_name=*P40"),
    ],
)
def test_known_gpu_program_narrows_the_gpu_requirement_unless_the_user_chose_gpus(job, text, options, requirement):
    assert job(text, **options)[0] == requirement


@pytest.mark.parametrize(
    ("model", "types", "others"),
    [
        ("a100-sxm4-80gb", "a100 A100_80GB nvidia_a100-sxm4-80gb", "a10 a100_40gb nvidia"),
        ("geforce-rtx-2080-ti", "rtx2080ti 2080ti rtx_2080", "rtx3080 208"),
        ("a100-sxm4-40gb-mig-1g-5gb", "1g.5gb a100_1g.5gb", "a100"),
    ],
)
def test_slurm_gpu_type_matches_only_whole_words_of_the_model_name(model, types, others):
    assert [each for each in f"{types} {others}".split() if model_matches_name(model, each)] == types.split()


@pytest.mark.parametrize(
    ("require", "options", "hint"),
    [
        *((text, {}, "add --gpus 1") for text in ("gpu_nvidia", "gpu[mig]", "cuda>=12", "gpu_nvidia | gpu_amd_count")),
        *((text, {}, "") for text in ("!gpu_nvidia", "gpu_count=0", "gpu_nvidia | big", "gpu_room=a", "gpu[")),
        *(("gpu_nvidia", given, "") for given in ({"gpus": 0}, {"gpu_memory": "1GiB"}, {"model": "qwen3:8b"})),
        ("cuda>=13.0, cpu_count>=128, gpu[compute>=809]", {"gpus": 1}, ""),
    ],
)
def test_gpu_requirement_without_a_gpu_count_gives_a_hint_but_no_warning(require, options, hint):
    made = build_submission(Cluster(), JobOptions(command=["true"], require=require, **options))
    assert [hint in text for text in gpu_hints_for_job(made.batch.spec.request)] == ([True] if hint else [])
    assert not made.warnings

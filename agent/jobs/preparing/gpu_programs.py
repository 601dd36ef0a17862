"""Recognizes programs that need a GPU or fill a whole one, and warns if the job's request does not suit them.

It searches the command and its shell script for the programs' names, and parses hardly any of their flags.
"""

from __future__ import annotations

import contextlib
import os
import re
from typing import TYPE_CHECKING

from ....capabilities.engines.commands import VLLM_MIN_COMPUTE
from ...protocol.environment import strip_claim_variables
from ..model.plain import PlainValue

if TYPE_CHECKING:
    from ...client.client import Client
    from ..model.options import JobOptions
    from ..model.spec import JobSpec

# Maximum number of bytes that are read from a job's script.
_MAX_SCRIPT_BYTES = 1 << 16
# Matches comments, and commands such as `echo` or `pkill`, which mention a program without running it.
_MENTION_PATTERN = r"(?:^|(?<=[\s;&|(]))(?:#.*|(?:echo|printf|grep|pgrep|pkill|killall|which)\s[^;&|\n]*)"
# Matches the shell text after which a program's name can follow, such as `;`, `exec` or `NAME=value`.
_COMMAND_START = r"(?:^|[;&|(] ?|\b(?:exec|env|s?run|time|then|else|do|sh -c) )(?:[\w-]+=\S* )*"
# Matches `deepspeed` as a launcher: at the start of a command, or before a Python script. In other positions, the word
# names a package, a directory or a training strategy.
_DEEPSPEED_PATTERN = rf"(?m){_COMMAND_START}(?:\S*bin/)?deepspeed | deepspeed \S+\.py\b"

_TORCHRUN_PATTERN = r"\b(?:torchrun|torch\.distributed\.run) [^;&|\n]*"


class _GpuProgram(PlainValue):
    """A model server that needs a GPU, with the `commands` by which it is recognized.

    `limit` is the flag that limits its GPU memory; without that flag, it fills the GPU. `least_compute` is the minimum
    NVIDIA compute capability, where 705 means 7.5.
    """

    name: str
    commands: tuple[str, ...]
    limit: str = ""
    least_compute: int = 0


_GPU_PROGRAMS = (
    _GpuProgram(
        name="vLLM",
        commands=("vllm serve", "vllm.entrypoints."),
        limit="--gpu-memory-utilization",
        least_compute=VLLM_MIN_COMPUTE,
    ),
    _GpuProgram(name="SGLang", commands=("sglang serve", "sglang.launch_server"), limit="--mem-fraction-static"),
    _GpuProgram(name="TGI", commands=("text-generation-launcher",), limit="--cuda-memory-fraction"),
    _GpuProgram(name="ollama", commands=("ollama serve", "ollama start")),
)


def apply_program_gpu_constraints(agent: Client, options: JobOptions, spec: JobSpec) -> tuple[JobSpec, list[str]]:
    """Checks the job's GPU request against what its program, such as vLLM, is known to need.

    Returns the job, restricted to GPUs that are new enough for the program, and any warnings.
    """
    text = _command_and_script_text(spec)
    program = _find_gpu_program(text)
    are_needs_inferred = "command" in spec.request.get("task", {})  # the agent infers them from the command line
    warnings = [] if are_needs_inferred else _insufficient_gpu_request_warnings(program, options, text)
    if not program or not program.least_compute:
        return spec, warnings

    may_get_gpu = are_needs_inferred or options.model or options.gpu_memory or _requested_gpus(options)
    if may_get_gpu:
        from .gpu_requirement import gpus_too_old_message, options_restricted_to_compute_capability  # slow to import

        restricted = options_restricted_to_compute_capability(agent, options, program.least_compute)
        if restricted is None:
            warnings.append(gpus_too_old_message(program.name, program.least_compute))
        elif restricted.require:
            spec = spec.replace(request={**spec.request, "requirement": restricted.require})
    return spec, warnings


def job_container_warnings(spec: JobSpec) -> list[str]:
    """Returns the warnings about the containers that a job starts."""
    text = _command_and_script_text(spec)
    if "docker" not in text and "podman" not in text:
        return []
    from .container_warnings import container_warnings  # slow to import

    arguments = [os.fsdecode(word) for word in spec.arguments]
    return container_warnings(arguments, re.sub(_MENTION_PATTERN, "", text), is_worker=bool(spec.terms.publish))


def distributed_launcher_warnings(spec: JobSpec) -> list[str]:
    """Returns a warning if a distributed job uses a launcher that would make each copy train alone.

    `torchrun --standalone`, and `deepspeed` without a hostfile, ignore the variables that --distributed sets.
    """
    if not spec.is_distributed or spec.request.get("copies", 1) == 1:
        return []
    text = re.sub(_MENTION_PATTERN, "", _command_and_script_text(spec))
    torchruns = re.findall(_TORCHRUN_PATTERN, text)
    has_joining_torchrun = any("--standalone" not in command.partition(".py ")[0] for command in torchruns)
    if has_joining_torchrun or re.search(r"(?i:hostfile)|deepspeed.* -H|accelerate.launch", text):
        return []
    if torchruns:
        return ["with torchrun --standalone, each copy trains alone; leave out --standalone"]
    if re.search(_DEEPSPEED_PATTERN, text):
        return ["with deepspeed and no hostfile, each copy trains alone; start the script with torchrun instead"]
    return []


def thread_oversubscription_hints(spec: JobSpec) -> list[str]:
    """Returns a hint if each torchrun rank would start one thread per CPU of the job, and so oversubscribe the CPUs.

    torchrun limits each of several ranks to one thread only if OMP_NUM_THREADS is unset. But shoal sets that variable
    for a job that claims CPUs. With `--distributed`, it divides them by the job's GPUs.
    """
    text = _command_and_script_text(spec)
    if "torch" not in text:
        return []
    text = re.sub(_MENTION_PATTERN, "", text)
    inherited = strip_claim_variables({os.fsdecode(name): os.fsdecode(value) for name, value in spec.variables.items()})
    if "OMP_NUM_THREADS" in inherited or "OMP_NUM_THREADS" in text:
        return []
    ranks = max((_torchrun_rank_count(command, spec) for command in re.findall(_TORCHRUN_PATTERN, text)), default=0)
    cpus = _requested_amount_rounded_down(spec, "cpus")
    threads = cpus // max(1, _requested_amount_rounded_down(spec, "gpus")) if spec.is_distributed else cpus
    if threads < 2 or ranks * threads <= cpus:
        return []
    advice = f"to share the CPUs among {ranks} ranks, set OMP_NUM_THREADS={max(1, cpus // ranks)}"
    return [f"each of torchrun's ranks starts {threads} threads; {advice}"]


def _torchrun_rank_count(torchrun: str, spec: JobSpec) -> int:
    """Returns the number of processes that this torchrun command starts in each copy of the job."""
    flag = re.search(r"""--nproc[-_]per[-_]node[= ]["']?([0-9]{0,6})""", torchrun.partition(".py ")[0])
    if flag is None and not spec.is_distributed:
        return 1
    if flag is not None and flag[1]:
        return int(flag[1])
    # Assume one process per GPU. --distributed sets that, and `gpu`, `auto` or a shell variable usually mean it too.
    return _requested_amount_rounded_down(spec, "gpus")


def _requested_amount_rounded_down(spec: JobSpec, name: str) -> int:
    """Returns the requested "cpus" or "gpus" per copy of the job, rounded down; 0 if missing or invalid."""
    # Parse only the usual forms, which is enough for a hint. The full parser imports attrs, which slows the command.
    amount = re.fullmatch(r"([0-9]{1,9})(m|[.,][0-9]*)?", str(spec.request.get(name, 0)))
    if amount is None:
        return 0
    if amount[2] == "m":
        return int(amount[1]) // 1000
    return int(amount[1])


def name_of_server_that_falls_back_to_cpu(spec: JobSpec) -> str:
    """Returns the name of the job's model server if it silently falls back to the CPU without a GPU; else ""."""
    found = re.search(
        r"\b(?:llama-server|transformers serve)(?!\S)", re.sub(_MENTION_PATTERN, "", _command_and_script_text(spec))
    )
    return found[0] if found else ""


def _find_gpu_program(text: str) -> _GpuProgram | None:
    for program in _GPU_PROGRAMS:
        if any(command in text and command in re.sub(_MENTION_PATTERN, "", text) for command in program.commands):
            return program
    return None


def _insufficient_gpu_request_warnings(program: _GpuProgram | None, options: JobOptions, text: str) -> list[str]:
    """Returns a warning if the job requests no GPU, or only a share of one, but its program needs more.

    This is only for commands from which the agent does not infer the job's needs.
    """
    gpus = _requested_gpus(options)
    if gpus is not None and not 0 < gpus < 1:  # the user has explicitly asked for no GPU, or for whole GPUs
        return []
    has_gpu_amount = bool(gpus or options.gpu_memory)
    if program and not (has_gpu_amount or options.model):
        return [f"{program.name} gets no GPU; add --gpus 1, or as many as it uses (--gpus 0 for the CPU)"]
    if program and program.limit and not has_gpu_amount:
        advice = "add --gpus 1, or as many as it uses"
        return [f"--model claims only what the model needs, but {program.name} fills each GPU; {advice}"]
    if program and program.limit and program.limit not in text.lower().replace("_", "-"):
        limit = f"{program.limit} {gpus:g}" if gpus else program.limit
        return [f"the job gets a share of a GPU, but {program.name} fills it; give it {limit}, or ask for --gpus 1"]
    if not program and options.publish and options.model and not has_gpu_amount:
        return ["with --model, workers may share a GPU; if this command fills one, as vLLM does, add --gpus 1"]
    return []


def _requested_gpus(options: JobOptions) -> float | None:
    try:
        return None if options.gpus is None else float(str(options.gpus).replace(",", "."))
    except ValueError:  # the agent validates the amount later
        return 1


def _command_and_script_text(spec: JobSpec) -> str:
    """Returns the job's command line, followed by the lines of its shell script without comment lines.

    The script may be any of the command's first three words, as in `env bash job.sh`.
    """
    parts = [b" ".join(spec.arguments)]
    for word in spec.arguments[:3]:
        with contextlib.suppress(OSError, ValueError):
            if os.path.isfile(path := os.path.join(spec.directory, word)):
                with open(path, "rb") as file:
                    lines = file.read(_MAX_SCRIPT_BYTES).removeprefix(b"\xef\xbb\xbf").splitlines()
                if word.endswith(b".sh") or (lines and lines[0].startswith(b"#!") and _is_shell_shebang(lines[0])):
                    parts += (line for line in lines if not line.lstrip().startswith(b"#"))
    lines = os.fsdecode(b"\n".join(parts)).replace("\\\n", " ").split("\n")
    return "\n".join(" ".join(line.split()) for line in lines)


def _is_shell_shebang(first_line: bytes) -> bool:
    return any(word.endswith(b"sh") for word in first_line.split())

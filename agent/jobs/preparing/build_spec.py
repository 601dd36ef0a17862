"""Builds the `JobSpec` for a command, with this process's directory and environment, and warns of likely mistakes.

`shoal exec`, `shoal submit` and Python's `submit` share this module.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING

from ....capabilities.support.phrases import format_duration
from ...client.models.engine_jobs import build_job_task
from ...errors import UsageError
from ...protocol.evictions import MAX_EVICTION_GRACE_SECONDS
from ..keeper import run_environment
from ..model.spec import (
    IN_PLACE_VARIABLE,
    JOB_NUMBER_VARIABLE,
    PORT_PLACEHOLDER,
    JobSpec,
    encode_variables,
    requests_no_resources,
)
from .closed_nodes import without_nodes_reserved_for_other_work

if TYPE_CHECKING:
    from ...client.client import Client
    from ..model.options import JobOptions

# Maximum length of the command summary that describes an unnamed job. It must fit a table's column.
_MAX_SUMMARY_CHARACTERS = 32
# Matches the end of a script's path, such as `lr=0.1/train.sh`, but not of a URL. A pattern is needed because the file
# may exist only on another node, or be built later.
_SCRIPT_PATH_PATTERN = re.compile(r"[^/]/[\w.-]+\.\w+$")
# Number of bytes at the start of a script that are searched for an `#SBATCH` line.
_SCRIPT_HEAD_BYTES = 4096
# Variables that shoal stores with a job. They are removed from any job that this job starts.
_STORED_JOB_VARIABLES = (b"SHOAL_SLURM", b"SHOAL_SCRIPT_PID", IN_PLACE_VARIABLE, JOB_NUMBER_VARIABLE)
# Matches a call of `srun`, or a `$SLURM_...` variable without a default value.
_SLURM_USE_PATTERN = re.compile(rb"(?<![\w.-])(srun)\s|\$\{?(SLURM_\w++)(?!:?[-=+])")


def build_job_spec(options: JobOptions, *, reads_command: bool = True) -> JobSpec:
    """Builds a job's full description from the user's options and this process's directory and environment.

    With `reads_command`, the resource needs of an inference engine such as vLLM are inferred from its command line.
    """
    command = options.command
    if not command:
        example = "llama-server -m model.gguf --port {port}" if options.publish else "python train.py"
        raise UsageError("no command was given", hint=f"put it after --, as in: --gpus 1 -- {example}")
    chosen_terms = options.checked_fields("term")
    directory = os.fsencode(os.path.abspath(options.cwd)) if options.cwd else None
    environment = os.environb if options.env is None else encode_variables(options.env)

    # Build the resource request. Its `task` describes the workload, so that the agent can work out what it needs.
    request = options.request
    engine_command = command if reads_command else ()
    task = build_job_task(
        engine_command, options.model, options.context, request, directory=directory, variables=environment
    )
    task = task or {}
    # A job that requests nothing gets one CPU by default, so that many such jobs do not pile up on one node.
    if options.model is None and requests_no_resources(request):
        request.setdefault("cpus", 1)
    if options.name:
        task = task | {"workload_class": options.name}

    arguments = [os.fsencode(word) for word in command]
    directory = directory or run_environment.working_directory()
    variables = {key: value for key, value in environment.items() if key not in _STORED_JOB_VARIABLES}
    # The note identifies the job in listings.
    request["note"] = (
        options.name
        or options.publish
        or command_summary(command, program_exists=_program_exists(arguments[0], directory, variables))
    )
    if task:
        request["task"] = task

    # Collect the run options, including what the job inherits from this process, such as its umask.
    terms = run_environment.capture_caller_terms(arguments[0], directory, variables)
    terms = terms.replace(**chosen_terms)
    terms = run_environment.with_script_checksum(terms, arguments, directory)
    return JobSpec(
        arguments=arguments,
        directory=directory,
        variables=variables,
        request=request,
        terms=terms,
        name=options.name or "",
        is_distributed=options.distributed,
    )


def with_sent_files(
    spec: JobSpec, options: JobOptions, tasks: Sequence[int | bytes] = (), *, script: bytes = b"", is_durable: bool
) -> tuple[JobSpec, list[str]]:
    """Returns the job with the snapshot that `--send` asks for, if any, and the warnings about it."""
    if not (options.send or options.fetch):
        return spec, []
    from ..sending.snapshot import with_snapshot  # other jobs do not wait for this import

    values = [b"%d" % task if isinstance(task, int) else task for task in tasks]
    return with_snapshot(spec, options.send, options.fetch, values, script=script, is_durable=is_durable)


def unreplaced_port_placeholder_warnings(spec: JobSpec) -> list[str]:
    """Returns a warning if the command has `{port}`, but the job is no worker, so that shoal will not replace it.

    This is not an error, because the program may expect the literal text.
    """
    if spec.terms.publish or not any(re.search(PORT_PLACEHOLDER, word) for word in spec.arguments):
        return []
    return ["{port} is replaced only with --publish NAME, so the command gets it as it is; SHOAL_PORT has a free port"]


def long_grace_warnings(spec: JobSpec) -> list[str]:
    """Returns a warning if a preemptible job has a longer grace period than an eviction allows."""
    if not spec.terms.is_preemptible or spec.terms.grace_s <= MAX_EVICTION_GRACE_SECONDS:
        return []
    limit, grace = format_duration(MAX_EVICTION_GRACE_SECONDS), format_duration(spec.terms.grace_s)
    return [f"when the job yields to other work, it gets {limit} to stop, not its grace of {grace}"]


def may_engine_run_without_estimated_resources(agent: Client, spec: JobSpec, *, has_model: bool) -> bool:
    """Returns True if an inference engine may work although no node has the resources inferred from its command line.

    ollama may use a remote server, and llama.cpp can mmap a model that exceeds the memory. vLLM does need its GPUs,
    with two exceptions. If the nodes have no GPU, it is a CPU build. Or the user has named the model, and vLLM offloads
    part of it to the CPU.
    """
    words = spec.request.get("task", {}).get("command")
    if words is None:
        return False
    from ....capabilities.engines.commands import VLLM, parse_engine_command

    if (engine_command := parse_engine_command(words)) is None or engine_command.engine != VLLM:
        return True
    if has_model and "--cpu-offload-gb" in engine_command.unread:
        return True
    if node := spec.request.get("node"):
        return not agent.show(node).get("gpu_count")
    requirement = spec.request.get("requirement", "")
    nodes = without_nodes_reserved_for_other_work(agent, requirement, agent.members(requirement, labels=["gpu_count"]))
    return not any(member.get("gpu_count") for member in nodes)


def ignored_sbatch_warnings(spec: JobSpec, task_variables: Collection[bytes] = ()) -> list[str]:
    """Returns a warning if an ordinary command runs a script that was written for Slurm, as in `bash job.sh`.

    The script's `#SBATCH` lines are not read in that case, so it would run without its GPUs, `srun` and SLURM_*
    variables. `task_variables` are those that the job gets all the same.
    """
    scripts = {"the command": b"\n".join(spec.arguments[2:])} if spec.arguments[1:2] == [b"-c"] else {}
    for word in spec.arguments[:2]:
        with contextlib.suppress(OSError, ValueError):
            path = os.path.join(spec.directory, word)
            if not os.path.isfile(path):
                continue
            with open(path, "rb") as file:
                head = file.read(_SCRIPT_HEAD_BYTES)
            name = os.fsdecode(word)
            if b"\n#SBATCH" in b"\n" + head:
                return [f"the #SBATCH lines of {name} are not read here; only this reads them: shoal submit {name}"]
            if head.startswith(b"#!"):
                scripts[name] = head
    for name, text in scripts.items():
        for srun, variable in _SLURM_USE_PATTERN.findall(re.sub(rb"(?m)#.*", b"", text)):
            if variable not in task_variables:
                return [f"{name} uses {os.fsdecode(srun or variable)}, which only a script with an #SBATCH line gets"]
    return []


def _program_exists(program: bytes, directory: bytes, variables: Mapping[bytes, bytes]) -> bool:
    folders = [b""] if b"/" in program else variables.get(b"PATH", os.fsencode(os.defpath)).split(b":")
    return any(os.path.isfile(os.path.join(directory, folder, program)) for folder in folders)


def missing_program_warnings(spec: JobSpec) -> list[str]:
    """Returns a warning if the command's program is not on this machine. It is no error: the job's node may have it."""
    program = spec.arguments[0]
    if b"{}" in program or _program_exists(program, spec.directory, spec.variables):
        return []
    name = os.fsdecode(program)
    if b" " in program:
        advice = "give each word as an argument of its own, or use sh -c '...'"
    elif b"=" in program:
        advice = f"to set a variable, write: env {name} ..."
    elif os.path.isfile(os.path.join(spec.directory, program)):
        advice = f"write ./{name}, or name its interpreter"
    else:
        advice = "the job fails unless its node has it"
    return [f"the program {name!r} is not found on this machine; {advice}"]


def command_summary(command: Sequence[str], *, program_exists: bool) -> str:
    """Returns a short description such as `python train.py`. Other arguments are omitted, as they may hold secrets."""
    program = command[0]
    is_path_in_array = "{}" in program and " " not in program
    is_path = program_exists or is_path_in_array or _SCRIPT_PATH_PATTERN.search(program)
    if not is_path:
        # Hide values after `=`. By mistake, the first word may be TOKEN=VALUE, or a whole command line in quotes.
        program = re.sub(r"(?s)(^\w+|\s[\w.-]+)=.*", r"\1=...", program)
    words = [program, *filter(os.path.isfile, command[1:2])]
    note = " ".join(word.rpartition("/")[2] for word in words)[:_MAX_SUMMARY_CHARACTERS]
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in note)

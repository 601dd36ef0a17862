"""Makes the `JobSpec` for a command as this process would run it. exec, submit and Python's `submit` share it."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ....capabilities.values.checks import Check, check_name, map_of
from ....capabilities.values.errors import ValueRefused, short_repr
from ...client import requests
from ...client.models.engine_jobs import job_task
from ...errors import BadArgument, UsageError
from ..keeper import run_environment
from ..model.spec import IN_PLACE_VARIABLE, PORT_PLACEHOLDER, JobSpec, encode_variables, requests_no_resources
from .closed_nodes import without_closed_nodes

if TYPE_CHECKING:
    from ...client.client import Client
    from ..model.options import JobOptions

# Limit of a made-up note, which must fit a table.
_NOTE_CHARACTERS = 32
# The end of a path such as `lr=0.1/train.sh`, but not of a URL. The file may be on another node, or be built later.
_PATH_OF_SCRIPT = re.compile(r"[^/]/[\w.-]+\.\w+$")
# Bytes at the beginning of a script in which its first `#SBATCH` line is expected.
_HEAD_BYTES = 4096
# A job that a Slurm script submits must not take that script's definitions for its own.
_OF_SLURM_SCRIPTS = (b"SHOAL_SLURM", b"SHOAL_SCRIPT_PID", IN_PLACE_VARIABLE)
_OF_SLURM = re.compile(rb"^[^#\n]*?(?:(?<![\w.-])(srun)\s|\$\{?(SLURM_\w++)(?!:?[-=+]))", re.MULTILINE)
# Visible ASCII, as a request's line needs it. The first slash may be missing, unless a scheme or port stands there.
_HEALTH_PATH = r"(?![^/?]*:|//)[!-~]{1,1024}"
_OF_WORKERS = {
    "health": "a health check",
    "labels": "a label",
    "port": "a fixed port",
    "health_time": "a health time",
    "drain_time": "a drain time",
}
# Limit of a health time or a drain time. A claim outlasts its cancel by the second.
_LONGEST_LIMIT_SECONDS = 86400
# Limit of a worker's labels. A publication has 32, and shoal adds its own.
_MOST_LABELS = 24


def build_job_spec(agent: Client, options: JobOptions, *, reads_command: bool = True) -> JobSpec:
    """Returns the job. `reads_command`: the command of an engine tells what the job needs."""
    command, name, model = options.command, options.name, options.model
    if not command:
        example = "llama-server -m model.gguf --host 0.0.0.0 --port {port}" if options.publish else "python train.py"
        raise UsageError("no command was given", hint=f"put it after --, as in: --gpus 1 -- {example}")
    as_worker = validated_worker_terms(options)
    directory = os.fsencode(os.path.abspath(options.cwd)) if options.cwd else None
    given = os.environb if options.env is None else encode_variables(options.env)
    request, words = options.request, command if reads_command else ()
    task = job_task(words, model, options.context, request, agent.hello, directory=directory, variables=given) or {}
    # A job without amounts still takes something, so that a loop of such jobs does not pile up on one node.
    if model is None and requests_no_resources(request):
        request.setdefault("cpus", 1)
    if name:
        task = task | {"workload_class": name}
    arguments = [os.fsencode(word) for word in command]
    directory = directory or run_environment.working_directory()
    variables = {key: value for key, value in given.items() if key not in _OF_SLURM_SCRIPTS}
    note = (
        name
        or options.publish
        or command_summary(command, program_exists=_program_exists(arguments[0], directory, variables))
    )
    request |= {"note": note} | ({"task": task} if task else {})
    terms = run_environment.capture_caller_terms(arguments[0], directory, variables).replace(
        time_s=options.time, **as_worker
    )
    terms = run_environment.with_script_checksum(terms, arguments, directory)
    return JobSpec(
        arguments=arguments,
        directory=directory,
        variables=variables,
        request=request,
        terms=terms if options.grace is None else terms.replace(grace_s=options.grace),
        name=name or "",
        is_distributed=options.distributed,
    )


def validated_worker_terms(options: JobOptions) -> dict[str, object]:
    """Returns the `JobTerms` that make the command a worker. Raises BadArgument."""
    if options.publish is None:
        for name, what in _OF_WORKERS.items():
            if getattr(options, name) is not None:
                hint = "add --publish NAME, or in Python publish=NAME"
                raise BadArgument(f"{what} is only for a worker, which needs a name", hint=hint, path=name)
        return {}
    try:
        name = check_name(options.publish, "publish")
    except ValueRefused as error:
        raise BadArgument(f"argument {error}", path="publish") from None
    if (port := options.port) is not None and (type(port) is not int or not 0 < port < 1 << 16):
        raise BadArgument(f"argument port: expected a number from 1 to 65535, got {short_repr(port)}", path="port")
    return {
        "publish": name,
        "health": validated_health_path(options.health),
        "labels": validated_labels(options.labels) or None,
        "port": port or 0,
        "health_time_s": _validated_duration(options.health_time, "health_time", minimum=1),
        "drain_time_s": _validated_duration(options.drain_time, "drain_time", minimum=0),
    }


def _validated_duration(seconds: object, name: str, minimum: int) -> float | None:
    if seconds is None or (isinstance(seconds, int | float) and minimum <= seconds <= _LONGEST_LIMIT_SECONDS):
        return seconds
    raise BadArgument(f"argument {name}: expected a time from {minimum}s to 24h, got {short_repr(seconds)}", path=name)


def validated_labels(labels: object) -> dict[str, Any]:
    """Returns the labels of a worker. Raises BadArgument now, where its agent would refuse them after the wait."""
    if labels is None:
        return {}
    from ....capabilities.values.values import check_key, check_value

    pairs = map_of(Check(check_key, {}), Check(check_value, {}), max_items=_MOST_LABELS)
    try:
        return dict(pairs(requests.plain(labels), "labels"))
    except ValueRefused as error:
        raise BadArgument(f"argument {error}", path="labels") from None


def validated_health_path(health: object) -> str:
    """Returns the path of a health check as it is meant, or "" for None. Raises BadArgument."""
    if health is None:
        return ""
    if not isinstance(health, str) or not re.fullmatch(_HEALTH_PATH, health):
        raise BadArgument(
            f"argument health: expected the path of a URL, such as /health, got {short_repr(health)}",
            hint="leave out http://, host and port, and write a space or other special character as in a URL: %20",
            path="health",
        )
    return health if health.startswith("/") else f"/{health}"


def port_placeholder_warnings(spec: JobSpec) -> list[str]:
    """Returns a warning if `{port}` stays in the command. It is no error, because a program may mean it so."""
    if spec.terms.publish or not any(re.search(PORT_PLACEHOLDER, word) for word in spec.arguments):
        return []
    return ["{port} is replaced only with --publish NAME, so the command gets it as it is; SHOAL_PORT has a free port"]


def may_run_without_inferred_needs(agent: Client, spec: JobSpec, *, has_model: bool) -> bool:
    """Returns True if the job is an engine's command that may work although no node has what was read from it.

    ollama may ask a server elsewhere, and llama.cpp maps a file that exceeds the memory. vLLM needs its GPUs, except on
    nodes that have none, where it is a build for the CPU, or if it offloads a model that the user has named.
    """
    words = spec.request.get("task", {}).get("command")
    if words is None:
        return False
    from ....capabilities.engines.commands import VLLM, parse_engine_command

    if (found := parse_engine_command(words)) is None or found.engine != VLLM:
        return True
    if has_model and "--cpu-offload-gb" in found.unread:
        return True
    if node := spec.request.get("node"):
        return not agent.show(node).get("gpu_count")
    requirement = spec.request.get("requirement", "")
    nodes = without_closed_nodes(agent, requirement, agent.members(requirement, labels=["gpu_count"]))
    return not any(each.get("gpu_count") for each in nodes)


def ignored_sbatch_warnings(spec: JobSpec) -> list[str]:
    """Returns a warning if the command, or its first argument, is a script for Slurm. It would run without its GPUs."""
    for word in spec.arguments[:2]:
        with contextlib.suppress(OSError, ValueError):
            path = os.path.join(spec.directory, word)
            if os.path.isfile(path):
                with open(path, "rb") as file:
                    head = file.read(_HEAD_BYTES)
                if b"\n#SBATCH" in b"\n" + head:
                    name = os.fsdecode(word)
                    return [f"the #SBATCH lines of {name} are not read here; only this reads them: shoal submit {name}"]
                if head.startswith(b"#!") and (used := _OF_SLURM.search(head)):
                    name, what = os.fsdecode(word), os.fsdecode(used[1] or used[2])
                    return [f"{name} uses {what}, which only a script with an #SBATCH line gets"]
    return []


def _program_exists(program: bytes, directory: bytes, variables: Mapping[bytes, bytes]) -> bool:
    folders = [b""] if b"/" in program else variables.get(b"PATH", os.fsencode(os.defpath)).split(b":")
    return any(os.path.isfile(os.path.join(directory, each, program)) for each in folders)


def missing_program_warnings(spec: JobSpec) -> list[str]:
    """Returns a warning if the command's program is not on this machine. The job's node may have it."""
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
    """Returns the program and its script, such as `python train.py`. Other arguments may be secret."""
    program = command[0]
    is_path_in_array = "{}" in program and " " not in program
    is_path = program_exists or is_path_in_array or _PATH_OF_SCRIPT.search(program)
    if not is_path:  # by mistake, it may be TOKEN=VALUE, or a whole command line in quotes
        program = re.sub(r"(?s)(^\w+|\s[\w.-]+)=.*", r"\1=...", program)
    words = [program, *filter(os.path.isfile, command[1:2])]
    note = " ".join(word.rpartition("/")[2] for word in words)[:_NOTE_CHARACTERS]
    return "".join(c if c.isprintable() else "\N{REPLACEMENT CHARACTER}" for c in note)

"""Describes a job (`JobSpec`), the launch of one of its copies (`CopyLaunch`), and that copy's environment. No I/O.

A job has one or more copies, numbered by rank. Each runs under one claim. The caller is the process that submitted or
started the job. Arguments, paths and variables are bytes, so that they arrive unchanged on a node with another locale.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

from ....capabilities.support.phrases import format_duration
from ...protocol.environment import build_claim_variables, strip_claim_variables
from ...protocol.worker_labels import IDLE
from .plain import PlainValue

Variables = Mapping[bytes, bytes]
ClaimRow = Mapping[str, Any]

# Default seconds from SIGTERM to SIGKILL. It equals Slurm's KillWait, within which programs expect to save a
# checkpoint.
GRACE_SECONDS = 30.0
# Minimum seconds between unpublishing a worker and sending it SIGTERM, so that gossip can inform its clients.
WITHDRAW_SECONDS = 2.0
# Default number of seconds that a stopping server gets to finish its running requests before SIGTERM. It is this long
# because a language model can take a minute for one response.
DRAIN_SECONDS = 120.0
# Default time to live, in seconds, of the claim of a supervised command. The command keeps running if its agent is down
# for up to five minutes. The extra 30 s cover the time since the claim's last renewal, and the time to stop the
# command.
SUPERVISED_TTL_SECONDS = 330
# Matches `{port}` in a worker's arguments, which shoal replaces with the port. It does not match a shell's `${port}`.
PORT_PLACEHOLDER = rb"(?<!\$)\{port\}"
# Matches `{}`, which stands for the index or input line of an array's task, and its escape `{{}}`.
TASK_PLACEHOLDER = rb"\{\{\}\}|\{\}"
# The environment variable that makes a job run its script in the original's folder, and not in that of the
# queue. A message field would not work: an older job queue drops unknown fields, but passes variables on.
IN_PLACE_VARIABLE = b"SHOAL_IN_PLACE"
JOB_NUMBER_VARIABLE = b"SHOAL_JOB_NUMBER"
# `scontrol requeue` in a Slurm script creates this file in SHOAL_TMPDIR, so that the job does not count as done.
REQUEUE_MARKER_FILE = "requeued"
# The variables that tell a Slurm script the size of its whole node.
WHOLE_NODE_VARIABLES = ("SLURM_CPUS_ON_NODE", "SLURM_JOB_CPUS_PER_NODE", "SLURM_MEM_PER_NODE", "SLURM_GPUS_ON_NODE")
# When one job starts another, the new job must not inherit these variables, because they describe the parent job.
_PARENT_JOB_VARIABLES = frozenset(
    b"SHOAL_" + name
    for name in (b"RANK", b"WORLD_SIZE", b"HOSTS", b"ADDRESSES", b"JOB", b"TASK", b"ATTEMPT", b"STEP", b"TMPDIR")
) | {IN_PLACE_VARIABLE}
# Variables that describe a machine or login session. A job on another node gets them from its login on that node.
_LOGIN_VARIABLES = frozenset(
    {
        b"HOME", b"USER", b"LOGNAME", b"SHELL", b"MAIL", b"HOST", b"HOSTNAME", b"TMPDIR", b"DISPLAY", b"XAUTHORITY",
        b"WAYLAND_DISPLAY", b"KRB5CCNAME", b"STY", b"TMUX", b"TMUX_PANE", b"MAKEFLAGS", b"NOTIFY_SOCKET",
    }
)  # fmt: skip
_LOGIN_VARIABLE_PREFIXES = (b"SSH_", b"DBUS_", b"XDG_RUNTIME_", b"XDG_SESSION_")
_AMOUNT_ARGUMENTS = ("cpus", "memory", "gpus", "gpu_memory")


def with_task_value(word: bytes, value: bytes) -> bytes:
    """Replaces each `{}` with the index or input line of a task, and each `{{}}` with a literal `{}`."""
    return re.sub(TASK_PLACEHOLDER, lambda found: value if found[0] == b"{}" else b"{}", word)


class FileSet(PlainValue):
    """The files of a job with `--send`. Its names are relative to the user's working directory.

    Attributes:
        roots: the paths of that directory, first as the user wrote it, then without links.
        manifest: the digests of the snapshot's manifest.
        send, fetch: the names of `--send` and `--fetch`.
        unsent: the names that the command or its variables mention, and that stay at home. In an array, one may be
            a path with `{}`.
        places: the real path of each link that a path of `--fetch` passes. The copy has the link's target in its place.
        mirrors_changes: True if links, new folders and deletions are results too. A job of 0.19.0 fetches only files.
    """

    roots: Sequence[bytes]
    manifest: Sequence[bytes]
    send: Sequence[bytes]
    fetch: Sequence[bytes]
    unsent: Sequence[bytes] = ()
    places: Mapping[bytes, bytes] | None = None
    mirrors_changes: bool = False

    @property
    def root(self) -> bytes:
        return self.roots[0]


class JobTerms(PlainValue):
    """The run options of a job: time limits, process settings, and how its command is published as a worker."""

    time_s: float | None = None
    grace_s: float = GRACE_SECONDS
    is_preemptible: bool = False
    umask: int | None = None
    # The submitting process's soft resource limits, by their names in the `resource` module.
    limits: Mapping[str, int] | None = None
    # The path of the submitting process's virtual environment.
    venv: bytes = b""
    # True if the command's program is inside the virtual environment `venv`.
    needs_venv: bool = False
    # The name of a signal, such as SIGUSR1, to send `warning_s` seconds before the time limit.
    warning_signal: str = ""
    warning_s: float = 0.0
    # If True, `warning_signal` goes only to the command's first process, and otherwise to the commands run by `srun`.
    warns_shell: bool = False
    # If True, the command gets a private directory as SHOAL_TMPDIR, which is removed when the command has ended.
    has_tmpdir: bool = False
    # The service name under which the command is published as a worker; empty for an ordinary job.
    publish: str = ""
    # The URL path of the worker's HTTP health check.
    health: str = ""
    # The labels that are published with the worker.
    labels: Mapping[str, Any] | None = None
    # The worker's fixed port, or 0 to choose a free port.
    port: int = 0
    # Seconds for which the worker may fail its health check.
    health_time_s: float | None = None
    # Maximum seconds to wait for the worker's running requests before sending SIGTERM.
    drain_time_s: float | None = None
    # The path of the user's script, as the command names it.
    script: bytes = b""
    # The checksum of `script` at submission, by which a later edit is detected.
    script_sum: int | None = None
    # The script that the command runs, and the checksums that it may have. A node with another copy is skipped.
    started_script: bytes | None = None
    started_script_sums: Sequence[int] | None = None
    # True if the job was started in the user's home directory. It then runs in the user's home on each node.
    follows_home: bool = False
    # If True, a program that is built for another CPU architecture is refused, so that another node can be tried.
    skips_foreign: bool = False

    @property
    def stop_timeout_s(self) -> float:
        """The longest time that stopping the command can take.

        Its claim must last this long after a cancel or timeout.
        """
        return self.grace_s + self.longest_drain_s

    @property
    def is_on_demand(self) -> bool:
        return IDLE in (self.labels or {})

    @property
    def shortest_drain_s(self) -> float:
        return WITHDRAW_SECONDS if self.publish else 0.0

    @property
    def longest_drain_s(self) -> float:
        wanted = DRAIN_SECONDS if self.drain_time_s is None else self.drain_time_s
        return max(wanted, WITHDRAW_SECONDS) if self.publish else 0.0

    def time_limit_message(self, extended_s: float | None = None) -> str:
        return f"the job reached its time limit of {format_duration(extended_s or self.time_s or 0)}"


class JobSpec(PlainValue):
    """The full description of a job. `request` holds the arguments of `reserve` that ask for the job's resources."""

    arguments: Sequence[bytes]
    directory: bytes
    variables: Variables
    request: Mapping[str, Any]
    terms: JobTerms = JobTerms()
    name: str = ""
    is_distributed: bool = False
    files: FileSet | None = None

    @property
    def required_features(self) -> list[str]:
        """The names of the features that a node must support to run this job.

        They are keys of `FEATURES`. A node of an older release would silently ignore the options that it does not know.
        """
        from .options import features_required_by  # a job's keeper starts without the table

        names = features_required_by(self.terms, "term")
        return [*names, "mirror"] if self.files is not None and self.files.mirrors_changes else names

    def build_launch(self, claims: Sequence[ClaimRow], rank: int, handover: str) -> CopyLaunch:
        """Returns what is needed to start the job's copy with this rank, which runs under `claims[rank]`.

        `handover` is the secret with which the process on the claimed node takes over the claim.
        """
        claim = claims[rank]
        assigned = build_claim_variables(claim, strip_claim_variables(_decode_variables(self.variables)))
        assigned |= {"SHOAL_NODE": claim["name"], "SHOAL_CLAIM": claim["claim_id"]}
        if "copies" in self.request or self.is_distributed:
            assigned |= _rank_and_host_env_variables(claims, rank)
        if self.is_distributed:
            assigned |= _torch_distributed_variables(claims, rank)
            assigned |= _thread_variables_of_one_process(assigned)
        if self.request.get("whole_node"):
            assigned |= _slurm_amount_variables(claim)
        claim_fields = {"claim_id": claim["claim_id"], "node": claim["node_id"], "fence": claim["fence"]}
        claim_fields |= {name: claim.get(name, 0) for name in ("memory_mb", "gpu_memory_mb", "gpu_share")}
        return CopyLaunch(
            arguments=self.arguments,
            directory=self.directory,
            assigned=encode_variables(assigned),
            claim=claim_fields,
            handover=handover,
            socket=claim["launch"]["socket"],
        )


class CopyLaunch(PlainValue):
    """What a node needs to start one copy of a job.

    `assigned` holds the environment variables that shoal sets. `socket` is the API socket of the agent that granted the
    claim. `awaits_files` is True if `directory` is filled only after the keeper has reported that it is ready.
    `has_results` is True if files are fetched from it after the command's end.

    With an `entry_id`, the command enters the job that already runs under the claim. The id is unique to the command.
    """

    arguments: Sequence[bytes]
    directory: bytes
    assigned: Variables
    claim: ClaimRow
    handover: str
    socket: str
    awaits_files: bool = False
    has_results: bool = False
    entry_id: str = ""

    @property
    def node_name(self) -> str:
        return self.assigned[b"SHOAL_NODE"].decode()

    @property
    def cluster_host(self) -> str:
        """The address at which the other copies reach this one; empty unless the job is distributed."""
        if b"MASTER_ADDR" not in self.assigned:
            return ""
        return self.assigned[b"SHOAL_ADDRESSES"].decode().split(",")[int(self.assigned[b"SHOAL_RANK"])]

    def with_port(self, port: bytes) -> CopyLaunch:
        """Returns this launch with `{port}` in its arguments replaced by `port`."""
        return self.replace(arguments=[re.sub(PORT_PLACEHOLDER, port, word) for word in self.arguments])

    def build_environment(self, inherited: Variables) -> dict[bytes, bytes]:
        """Returns the command's environment: `inherited` without the variables of a parent job, plus shoal's own."""
        dropped = _PARENT_JOB_VARIABLES | {b"LOCAL_RANK"} if self.cluster_host else _PARENT_JOB_VARIABLES
        kept = {
            name: value
            for name, value in encode_variables(strip_claim_variables(_decode_variables(inherited))).items()
            if name not in dropped
        }
        return {**kept, **self.assigned, b"PWD": self.directory, b"SHOAL_API_SOCKET": self.socket.encode()}


def encode_variables(variables: Mapping[str, str]) -> dict[bytes, bytes]:
    return {os.fsencode(name): os.fsencode(value) for name, value in variables.items()}


def _decode_variables(variables: Variables) -> dict[str, str]:
    return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}


def _rank_and_host_env_variables(claims: Sequence[ClaimRow], rank: int) -> dict[str, str]:
    return {
        "SHOAL_RANK": str(rank),
        "SHOAL_WORLD_SIZE": str(len(claims)),
        "SHOAL_HOSTS": ",".join(claim["name"] for claim in claims),
        "SHOAL_ADDRESSES": ",".join(host_of_address(claim["addr"]) for claim in claims),
    }


def _torch_distributed_variables(claims: Sequence[ClaimRow], rank: int) -> dict[str, str]:
    """Returns the environment variables that torch.distributed and torchrun read, for one copy of a job.

    Each copy is presented to PyTorch as a separate node, because it sees only its own GPUs. The variables that start
    with `PET_` set the command-line options of torchrun.
    """
    master_host = host_of_address(claims[0]["addr"])
    gpu_count = len(claims[rank]["gpus"])
    variables: dict[str, object] = {
        **dict.fromkeys(("RANK", "NODE_RANK", "PET_NODE_RANK"), rank),
        **dict.fromkeys(("WORLD_SIZE", "PET_NNODES"), len(claims)),
        **dict.fromkeys(("MASTER_ADDR", "PET_MASTER_ADDR"), master_host),
        "PET_NPROC_PER_NODE": max(1, gpu_count),
    }
    # With several GPUs, leave LOCAL_RANK unset: Lightning starts a process per GPU only if that variable is missing.
    if gpu_count <= 1:
        variables |= {"LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}
    return {name: str(value) for name, value in variables.items()}


def _thread_variables_of_one_process(assigned: Mapping[str, str]) -> dict[str, str]:
    """Divides the claim's threads among the processes of a distributed copy, unless the user has chosen the threads."""
    if "SHOAL_THREADS" not in assigned:
        return {}
    threads = max(1, int(assigned["SHOAL_THREADS"]) // int(assigned["PET_NPROC_PER_NODE"]))
    return dict.fromkeys(("OMP_NUM_THREADS", "SHOAL_THREADS"), str(threads))


def _slurm_amount_variables(claim: ClaimRow) -> dict[str, str]:
    """Returns Slurm's variables for the size of a whole node, which is not known when the script is submitted."""
    amounts = int(claim["cpus"]), int(claim["cpus"]), claim["memory_mb"], len(claim["gpus"])
    return {name: str(amount) for name, amount in zip(WHOLE_NODE_VARIABLES, amounts, strict=True) if amount}


def requests_no_resources(request: Mapping[str, Any]) -> bool:
    """Returns True if the request asks for no amount above 0 of any resource, as with `--gpus 0` alone."""
    amounts = (*(request.get(name, 0) for name in _AMOUNT_ARGUMENTS), *request.get("resources", {}).values())
    # Amounts may still be text such as "0GiB", so look for a nonzero digit.
    return set("123456789").isdisjoint("".join(map(str, amounts)))


def host_of_address(address: str) -> str:
    """Returns the host of a gossip address, without the port and the brackets of IPv6."""
    return address.rpartition(":")[0].strip("[]")


def without_login_variables(variables: Variables) -> dict[bytes, bytes]:
    """Returns the variables without those that describe a machine or login session, such as HOME and DISPLAY.

    The remaining variables are sent to other nodes, so that a virtual environment stays active there.
    """
    return {
        name: value
        for name, value in variables.items()
        if name not in _LOGIN_VARIABLES and not name.startswith(_LOGIN_VARIABLE_PREFIXES)
    }


def replace_login_variables(variables: Variables, login: Variables) -> dict[bytes, bytes]:
    """Returns `variables`, but takes the machine-specific ones, such as HOME and DISPLAY, from `login`."""
    others = without_login_variables(login)
    return without_login_variables(variables) | {name: value for name, value in login.items() if name not in others}


def merge_variables(login: Variables, caller: Variables) -> dict[bytes, bytes]:
    """Merges two environments. `caller` overrides `login`, except that PATH gets the directories of both."""
    variables = {**login, **caller}
    if b"PATH" in login and b"PATH" in caller:
        variables[b"PATH"] = b":".join(dict.fromkeys([*caller[b"PATH"].split(b":"), *login[b"PATH"].split(b":")]))
    return variables

"""A job as a value, one copy of it under a claim, and the environment that the copy gets. Nothing here does I/O.

Arguments, paths and variables are bytes, so that they arrive unchanged on a node with another locale.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence
from typing import Any

from ....capabilities.support.phrases import format_duration
from ...protocol.environment import set_by_claim, without_claim
from ...protocol.worker_labels import IDLE, REVISION
from .plain import PlainValue

Variables = Mapping[bytes, bytes]
ClaimRow = Mapping[str, Any]

# Seconds from SIGTERM to SIGKILL: Slurm's KillWait, for which programs write their checkpoints.
GRACE_SECONDS = 30.0
# The least seconds from the withdrawal of a worker to its SIGTERM, in which gossip tells the callers.
WITHDRAW_SECONDS = 2.0
# Limit in seconds for which SIGTERM waits for a worker's running requests. A long answer of a model takes a minute.
DRAIN_SECONDS = 120.0
# The default lease of a supervised command: five minutes without its agent, plus the time since the last renewal and
# the notice in which the command ends.
SUPERVISED_TTL_SECONDS = 330
# Stands for the port in the arguments of a worker. A shell's `${port}` is something else.
PORT_PLACEHOLDER = rb"(?<!\$)\{port\}"
# Asks for a script to run in place. It is a variable, because an older queue passes those on, but drops a new field.
IN_PLACE_VARIABLE = b"SHOAL_IN_PLACE"
# The file in SHOAL_TMPDIR by which a Slurm script says that it has requeued its own job, and so is not done.
REQUEUE_MARKER_FILE = "requeued"
# Variables that a command never inherits: they are about the job from which it was started.
_PARENT_JOB_VARIABLES = frozenset(
    b"SHOAL_" + name
    for name in (b"RANK", b"WORLD_SIZE", b"HOSTS", b"ADDRESSES", b"JOB", b"TASK", b"ATTEMPT", b"STEP", b"TMPDIR")
) | {IN_PLACE_VARIABLE}
# Variables that describe the caller's machine or login. On another node, the values of the login there apply.
_LOGIN_VARIABLES = frozenset(
    {
        b"HOME", b"USER", b"LOGNAME", b"SHELL", b"MAIL", b"HOST", b"HOSTNAME", b"TMPDIR", b"DISPLAY", b"XAUTHORITY",
        b"WAYLAND_DISPLAY", b"KRB5CCNAME", b"STY", b"TMUX", b"TMUX_PANE", b"MAKEFLAGS", b"NOTIFY_SOCKET",
    }
)  # fmt: skip
_LOGIN_VARIABLE_PREFIXES = (b"SSH_", b"DBUS_", b"XDG_RUNTIME_", b"XDG_SESSION_")
_AMOUNTS = ("cpus", "memory", "gpus", "gpu_memory")


class JobTerms(PlainValue):
    """How each copy of a command runs. `limits`: the caller's soft limits, by their names in `resource`.

    `venv`: the caller's virtual environment. `needs_venv`: the command lies in it.
    `warning_signal`: the name of a signal, such as SIGUSR1, that comes `warning_s` before the time limit. It goes to
    what `srun` started, or with `warns_shell` to the command's first process alone.
    `has_tmpdir`: the command gets a private directory as `SHOAL_TMPDIR`, which is removed after its end.
    `publish`: the name under which the command is a worker. `health`: the path whose GET says if it serves.
    `labels`: those of the worker. `port`: its fixed port, or 0 for a free one.
    `health_time_s`: for how long it may fail its check. `drain_time_s`: for how long SIGTERM waits for its requests.
    `script`: the file of the user's code, as the command names it. `script_sum`: its checksum at `submit`.
    `follows_home`: the directory is the caller's home, and stands for the home of the login on each node.
    `skips_foreign`: the keeper refuses a foreign program (see `executables`), because its caller can try another node.
    """

    time_s: float | None = None
    grace_s: float = GRACE_SECONDS
    umask: int | None = None
    limits: Mapping[str, int] | None = None
    venv: bytes = b""
    needs_venv: bool = False
    warning_signal: str = ""
    warning_s: float = 0.0
    warns_shell: bool = False
    has_tmpdir: bool = False
    publish: str = ""
    health: str = ""
    labels: Mapping[str, Any] | None = None
    port: int = 0
    health_time_s: float | None = None
    drain_time_s: float | None = None
    script: bytes = b""
    script_sum: int | None = None
    follows_home: bool = False
    skips_foreign: bool = False

    @property
    def stop_timeout_s(self) -> float:
        """The seconds that the claim must last after a cancel or the time limit."""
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

    @property
    def needs_serving_feature(self) -> bool:
        """True if a keeper of release 0.4 would run it wrongly. Until an update, shoal's own labels may be missing."""
        labels = self.labels or {}
        has_labels = labels.get(REVISION) or any(not key.startswith("shoal.") for key in labels)
        return bool(has_labels or self.port or self.health_time_s or self.drain_time_s is not None)

    def time_limit_message(self, extended_s: float | None = None) -> str:
        return f"the job reached its time limit of {format_duration(extended_s or self.time_s or 0)}"


class JobSpec(PlainValue):
    """All that a job is. `request`: the arguments of `reserve` that say which claims it needs."""

    arguments: Sequence[bytes]
    directory: bytes
    variables: Variables
    request: Mapping[str, Any]
    terms: JobTerms = JobTerms()
    name: str = ""
    is_distributed: bool = False

    @property
    def required_features(self) -> list[str]:
        """The names in `FEATURES` that the release of each node must have. An older keeper ignores unknown terms."""
        names: list[str] = []
        if self.is_distributed:
            names.append("distributed")
        if self.terms.warning_signal:
            names.append("signal")
        if self.terms.publish:
            names.append("publish")
        if self.terms.needs_serving_feature:
            names.append("serving")
        return names

    def build_launch(self, claims: Sequence[ClaimRow], rank: int, handover: str) -> CopyLaunch:
        """Returns the copy that runs under `claims[rank]`."""
        claim = claims[rank]
        assigned = set_by_claim(claim, without_claim(_decode_variables(self.variables)))
        assigned |= {"SHOAL_NODE": claim["name"], "SHOAL_CLAIM": claim["claim_id"]}
        if "copies" in self.request or self.is_distributed:
            assigned |= _group_variables(claims, rank)
        if self.is_distributed:
            assigned |= _torch_variables(claims, rank)
        held = {"claim_id": claim["claim_id"], "node": claim["node_id"], "fence": claim["fence"]}
        if "version" in claim["launch"]:  # 0.2.0 states no version, and its keeper refuses any further field
            held["memory_mb"] = claim.get("memory_mb", 0)
        return CopyLaunch(
            arguments=self.arguments,
            directory=self.directory,
            assigned=encode_variables(assigned),
            claim=held,
            handover=handover,
            socket=claim["launch"]["socket"],
        )


class CopyLaunch(PlainValue):
    """One copy of a command. `assigned`: the variables that shoal sets. `socket`: that of the claim's agent.

    The relay of release 0.2 fails on any further field here, so new ones belong in `JobTerms`.
    """

    arguments: Sequence[bytes]
    directory: bytes
    assigned: Variables
    claim: ClaimRow
    handover: str
    socket: str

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
        """Returns the copy with this in place of `{port}` in its arguments."""
        return self.replace(arguments=[re.sub(PORT_PLACEHOLDER, port, word) for word in self.arguments])

    def build_environment(self, inherited: Variables) -> dict[bytes, bytes]:
        dropped = _PARENT_JOB_VARIABLES | {b"LOCAL_RANK"} if self.cluster_host else _PARENT_JOB_VARIABLES
        kept = {
            name: value
            for name, value in encode_variables(without_claim(_decode_variables(inherited))).items()
            if name not in dropped
        }
        return {**kept, **self.assigned, b"PWD": self.directory, b"SHOAL_API_SOCKET": self.socket.encode()}


def encode_variables(variables: Mapping[str, str]) -> dict[bytes, bytes]:
    return {os.fsencode(name): os.fsencode(value) for name, value in variables.items()}


def _decode_variables(variables: Variables) -> dict[str, str]:
    return {os.fsdecode(name): os.fsdecode(value) for name, value in variables.items()}


def _group_variables(claims: Sequence[ClaimRow], rank: int) -> dict[str, str]:
    return {
        "SHOAL_RANK": str(rank),
        "SHOAL_WORLD_SIZE": str(len(claims)),
        "SHOAL_HOSTS": ",".join(each["name"] for each in claims),
        "SHOAL_ADDRESSES": ",".join(host_of_address(each["addr"]) for each in claims),
    }


def _torch_variables(claims: Sequence[ClaimRow], rank: int) -> dict[str, str]:
    """Each copy is a node to PyTorch, because it sees only its own GPUs. torchrun reads `PET_FLAG` for `--flag`."""
    master, gpus = host_of_address(claims[0]["addr"]), len(claims[rank]["gpus"])
    variables: dict[str, object] = {
        **dict.fromkeys(("RANK", "NODE_RANK", "PET_NODE_RANK"), rank),
        **dict.fromkeys(("WORLD_SIZE", "PET_NNODES"), len(claims)),
        **dict.fromkeys(("MASTER_ADDR", "PET_MASTER_ADDR"), master),
        "PET_NPROC_PER_NODE": max(1, gpus),
    }
    if gpus <= 1:  # with more, a launcher starts a process for each; Lightning does so only without LOCAL_RANK
        variables |= {"LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}
    return {name: str(value) for name, value in variables.items()}


def requests_no_resources(request: Mapping[str, Any]) -> bool:
    """Returns True if no amount is above 0, as in `--gpus 0`."""
    amounts = (*(request.get(name, 0) for name in _AMOUNTS), *request.get("resources", {}).values())
    return set("123456789").isdisjoint("".join(map(str, amounts)))


def host_of_address(address: str) -> str:
    """Returns the host of a gossip address, without the port and the brackets of IPv6."""
    return address.rpartition(":")[0].strip("[]")


def without_login_variables(variables: Variables) -> dict[bytes, bytes]:
    """Returns the caller's variables that go along to another node, so that a virtual environment stays active."""
    return {
        name: value
        for name, value in variables.items()
        if name not in _LOGIN_VARIABLES and not name.startswith(_LOGIN_VARIABLE_PREFIXES)
    }


def replace_login_variables(variables: Variables, login: Variables) -> dict[bytes, bytes]:
    """Returns the variables with those that describe a machine or login taken from `login`."""
    others = without_login_variables(login)
    return without_login_variables(variables) | {name: value for name, value in login.items() if name not in others}


def merge_variables(login: Variables, caller: Variables) -> dict[bytes, bytes]:
    """Returns the variables of a login, overlaid with the caller's. PATH has the directories of both."""
    variables = {**login, **caller}
    if b"PATH" in login and b"PATH" in caller:
        variables[b"PATH"] = b":".join(dict.fromkeys([*caller[b"PATH"].split(b":"), *login[b"PATH"].split(b":")]))
    return variables

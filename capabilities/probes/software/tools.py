"""Detects programs that tasks need, and the versions of some.

A program exists if its file is in a program directory. The version comes from a socket or file if possible. Otherwise
the program is run with a deadline, without shell and input, and only if nobody except root and this user can change it.
"""

import errno
import posixpath
import re
from collections.abc import Callable
from functools import partial
from typing import cast

import attrs

from ...values.labels import tool_label, tool_version_label
from ..access.deadline import JobOutcome, Work, run_all
from ..access.findings import Findings
from ..access.machine import Facades, own_users
from ..access.programs import PROGRAM_SECONDS
from ..access.reader import ProbeFiles, Reader
from .engines import field, ollama_version

# Directories of programs, in addition to PATH, which is short for services.
DIRECTORIES = (
    "/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin", "/snap/bin", "/usr/local/go/bin",
    "/usr/lib/go/bin", "/opt/homebrew/bin", "/usr/local/cuda/bin", "/opt/rocm/bin", "/opt/conda/bin",
)  # fmt: skip
PATH_ENTRIES = 64

# Label -> commands, for programs without a version label.
PRESENT: dict[str, tuple[str, ...]] = {
    "containerd": ("containerd",), "gcc": ("gcc",), "clang": ("clang",), "cmake": ("cmake",), "make": ("make",),
    "node": ("node", "nodejs"), "npm": ("npm",), "cargo": ("cargo",), "rustc": ("rustc",), "java": ("java",),
    "ffmpeg": ("ffmpeg",), "kubectl": ("kubectl",), "nerdctl": ("nerdctl",), "apptainer": ("apptainer",),
    "singularity": ("singularity",), "nvcc": ("nvcc",), "nvidia-smi": ("nvidia-smi",), "rocm-smi": ("rocm-smi",),
    "uv": ("uv",), "conda": ("conda",), "bazel": ("bazel",), "curl": ("curl",), "rsync": ("rsync",), "tmux": ("tmux",),
    "ssh": ("ssh",), "bash": ("bash",), "perl": ("perl",), "ruby": ("ruby",), "php": ("php",), "dotnet": ("dotnet",),
    "terraform": ("terraform",), "ansible": ("ansible",),
    "qemu": ("qemu-system-x86_64", "qemu-system-aarch64", "qemu-kvm"),
    "llama-cli": ("llama-cli",), "vllm": ("vllm",), "systemctl": ("systemctl",), "tar": ("tar",), "zig": ("zig",),
    "psql": ("psql",), "redis-server": ("redis-server",), "helm": ("helm",),
}  # fmt: skip

# A dotted version with an optional `v` and suffix, such as `v1.22.3-rc1`.
_DOTTED = r"v?([0-9]+(?:\.[0-9]+)+[0-9A-Za-z.+~-]*)"


@attrs.frozen
class Tool:
    """A program with a version label. `argument` makes it print its version, and `version_pattern` extracts that."""

    name: str
    commands: tuple[str, ...]
    argument: str
    version_pattern: re.Pattern[str]


TOOLS = (
    Tool("docker", ("docker",), "--version", re.compile(r"Docker version " + _DOTTED)),
    Tool("podman", ("podman",), "--version", re.compile(r"podman version " + _DOTTED)),
    Tool("git", ("git",), "--version", re.compile(r"git version " + _DOTTED)),
    Tool("go", ("go",), "version", re.compile(r"go version go" + _DOTTED)),
    Tool("python", ("python3", "python"), "--version", re.compile(r"Python " + _DOTTED)),
    # Without a server, the client prints warnings first, one of which contains its version.
    Tool("ollama", ("ollama",), "--version", re.compile(r"version is " + _DOTTED)),
    Tool("llama-server", ("llama-server",), "--version", re.compile(r"version: (?:b|v)?([0-9]+(?:\.[0-9]+)*)")),
)
# Versions that a build prints when none was set.
NO_VERSIONS = frozenset({"0.0.0", "0.0", "0", ""})

DOCKER_SOCKET = "/var/run/docker.sock"


def probe(reader: Reader, facades: Facades) -> Findings:
    """Sets `tool_<name>`, and `tool_<name>_version` for some."""
    findings = Findings("tools")
    files = ProbeFiles(reader, findings)
    directories = _directories(facades)
    for name, commands in PRESENT.items():
        path = _found(files, directories, commands)
        if path is not None:
            findings.label(tool_label(name), True, path)
    asked: dict[str, Work[tuple[str, str] | None]] = {}
    for tool in TOOLS:
        path = _found(files, directories, tool.commands)
        if path is not None:
            findings.label(tool_label(tool.name), True, path)
        if path is not None or tool.name in BY_SOCKET:
            asked[f"version of {tool.name}"] = Work(partial(_version, files, facades, tool, path), PROGRAM_SECONDS + 1)
    for tool_name, outcome in run_all(asked).items():
        _note(findings, tool_name.removeprefix("version of "), outcome)
    return findings


def _note(findings: Findings, name: str, outcome: JobOutcome[tuple[str, str] | None]) -> None:
    if outcome.problem is not None:
        findings.warn(f"version of {name}", outcome.problem)
    if outcome.answer is None:
        return
    version, source = outcome.answer
    # If the server answers, the tool counts as present, even if its program is not visible from here.
    if source.startswith("GET "):
        findings.label(tool_label(name), True, source)
    if version not in NO_VERSIONS:
        findings.label(tool_version_label(name), version, source)


def version_in(output: str, version_pattern: re.Pattern[str]) -> str | None:
    """Returns the version in the output of a program, from any line."""
    match = version_pattern.search(output)
    version = match[1].rstrip(".-+~") if match is not None else None
    return None if version in NO_VERSIONS else version


def _version(files: ProbeFiles, facades: Facades, tool: Tool, path: str | None) -> tuple[str, str] | None:
    """Returns the version of a tool and its source. Raises OSError when the program fails."""
    by_socket = BY_SOCKET.get(tool.name)
    reported = by_socket(files, facades) if by_socket is not None else None
    if reported is not None and (path is None or reported[0] not in NO_VERSIONS):
        return reported
    if path is None:
        return None
    if tool.name == "go":
        reported = _go_version(files, path)
        if reported is not None:
            return reported
    if not _is_trusted(facades, path):
        return None
    try:
        answer = facades.run((path, tool.argument))
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EACCES, errno.ENOEXEC):
            return None
        raise
    version = version_in(f"{answer.output}\n{answer.errors}", tool.version_pattern)
    return (version, f"{path} {tool.argument}") if version is not None else None


def _docker_version(files: ProbeFiles, facades: Facades) -> tuple[str, str] | None:
    """Returns the version of the docker server, if this user may access it."""
    if not files.exists(DOCKER_SOCKET):
        return None
    try:
        answer = facades.http(f"unix:{DOCKER_SOCKET}:/version")
    except OSError:
        return None
    version = field(answer.json, "Version") if answer.status == 200 else None
    parts = field(answer.json, "Components")
    # Podman can provide the same socket.
    if isinstance(parts, list) and "Podman Engine" in [field(part, "Name") for part in cast("list[object]", parts)]:
        return None
    return (version, f"GET {DOCKER_SOCKET}/version") if isinstance(version, str) else None


BY_SOCKET: dict[str, Callable[[ProbeFiles, Facades], tuple[str, str] | None]] = {
    "docker": _docker_version,
    "ollama": ollama_version,
}


def _go_version(files: ProbeFiles, path: str) -> tuple[str, str] | None:
    """Returns the version from the file that every Go distribution has."""
    target = files.link(path)
    real = posixpath.normpath(posixpath.join(posixpath.dirname(path), target)) if target else path
    file = posixpath.join(posixpath.dirname(posixpath.dirname(real)), "VERSION")
    match = re.match(r"go" + _DOTTED, files.text(file) or "")
    return (match[1], file) if match is not None else None


def _directories(facades: Facades) -> tuple[str, ...]:
    listed = (facades.environment("PATH") or "").split(":")[:PATH_ENTRIES]
    return tuple(dict.fromkeys((*(entry.rstrip("/") for entry in listed if entry.startswith("/")), *DIRECTORIES)))


def _found(files: ProbeFiles, directories: tuple[str, ...], commands: tuple[str, ...]) -> str | None:
    for command in commands:
        for directory in directories:
            if files.exists(f"{directory}/{command}"):
                return f"{directory}/{command}"
    return None


def _is_trusted(facades: Facades, path: str) -> bool:
    """Returns True if only root and this user can change the program."""
    try:
        status = facades.status(path)
    except OSError:
        return False
    return status.uid in own_users() and not status.mode & 0o022

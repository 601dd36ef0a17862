"""Detects installed programs that tasks may need, and the versions of those in `VERSIONED_TOOLS`.

A program counts as installed if its file is in PATH or in `DIRECTORIES`. Its version is read from a socket or file if
possible. Otherwise the program is run with a timeout, without a shell or input, and only if nobody except root and this
user can modify it.

`survey` runs this module as a probe.
"""

import errno
import posixpath
import re
from collections.abc import Mapping
from functools import partial

import attrs

from ...values.labels import tool_label
from ..access.machine import root_and_own_uids
from ..access.probe import ProbeRun
from ..access.programs import PROGRAM_SECONDS
from ..access.timed_calls import TimedCall, run_in_thread, run_in_threads
from . import ollama
from .json_requests import json_field, json_list, request_json

# Directories to search for programs in addition to PATH, because a system service has only a short PATH.
DIRECTORIES = (
    "/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin", "/snap/bin", "/usr/local/go/bin",
    "/usr/lib/go/bin", "/opt/homebrew/bin", "/usr/local/cuda/bin", "/opt/rocm/bin", "/opt/conda/bin",
    "/usr/lib/wsl/lib",
)  # fmt: skip
MAX_PATH_ENTRIES = 64
# Timeout in seconds for searching all directories in one thread. That normally takes milliseconds, so a timeout
# suggests that a directory hangs.
_COMBINED_SEARCH_SECONDS = 1.0
# Timeout in seconds for each directory when they are searched separately. It is enough for a slow file server.
_DIRECTORY_SECONDS = 4.0
SEARCH_SECONDS = _COMBINED_SEARCH_SECONDS + _DIRECTORY_SECONDS

# Programs whose presence is detected, but not their version.
UNVERSIONED_TOOLS = (
    "containerd", "gcc", "clang", "cmake", "make", "node", "npm", "cargo", "rustc", "java", "ffmpeg", "kubectl",
    "nerdctl", "apptainer", "singularity", "nvcc", "nvidia-smi", "rocm-smi", "uv", "conda", "bazel", "curl", "rsync",
    "tmux", "ssh", "bash", "perl", "ruby", "php", "dotnet", "terraform", "ansible", "qemu", "llama-cli", "vllm",
    "systemctl", "tar", "zig", "psql", "redis-server", "helm", "mlx_lm",
)  # fmt: skip
# Maps a program to the names of its executables, in order of preference, if they differ from the program's name.
COMMANDS: dict[str, tuple[str, ...]] = {
    "mlx_lm": ("mlx_lm.server", "mlx_lm"),
    "node": ("node", "nodejs"),
    "python": ("python3", "python"),
    "qemu": ("qemu-system-x86_64", "qemu-system-aarch64", "qemu-kvm"),
}

# A dotted version with an optional `v` and suffix, such as `v1.22.3-rc1`.
_DOTTED = r"v?([0-9]+(?:\.[0-9]+)+[0-9A-Za-z.+~-]*)"


@attrs.frozen
class VersionedTool:
    """A program whose version is detected. `argument` makes it print the version, which `version_pattern` extracts."""

    name: str
    argument: str
    version_pattern: re.Pattern[str]


VERSIONED_TOOLS = (
    VersionedTool("docker", "--version", re.compile(r"Docker version " + _DOTTED)),
    VersionedTool("podman", "--version", re.compile(r"podman version " + _DOTTED)),
    VersionedTool("git", "--version", re.compile(r"git version " + _DOTTED)),
    VersionedTool("go", "version", re.compile(r"go version go" + _DOTTED)),
    VersionedTool("python", "--version", re.compile(r"Python " + _DOTTED)),
    # If no server is running, the ollama client prints its version inside a warning.
    VersionedTool("ollama", "--version", re.compile(r"version is " + _DOTTED)),
    VersionedTool("llama-server", "--version", re.compile(r"version: (?:b|v)?([0-9]+(?:\.[0-9]+)*)")),
)
_NAMES = (*UNVERSIONED_TOOLS, *(tool.name for tool in VERSIONED_TOOLS))
_ALL_COMMANDS = tuple(command for name in _NAMES for command in COMMANDS.get(name, (name,)))
# Placeholder versions, which a program reports if it was built without a version number.
PLACEHOLDER_VERSIONS = frozenset({"0.0.0", "0.0", "0", ""})

DOCKER_SOCKET = "/var/run/docker.sock"


def detect_installed_tools(probe: ProbeRun) -> None:
    """Sets the label `tool_<name>` for each installed program, and `tool_<name>_version` for `VERSIONED_TOOLS`."""
    found = _known_commands_by_directory(probe)
    paths = {name: _program_path(found, name) for name in _NAMES}
    for name, path in paths.items():
        if path is not None:
            probe.set_label(tool_label(name), True, path)
    # Query the versions in parallel. A tool with a server is queried even if its program was not found.
    version_calls = {
        f"version of {tool.name}": TimedCall(
            partial(_tool_version_and_source, probe, tool, paths[tool.name]), PROGRAM_SECONDS + 1
        )
        for tool in VERSIONED_TOOLS
        if paths[tool.name] is not None or tool.name in SERVER_VERSION_READERS
    }
    for call_name, outcome in run_in_threads(version_calls).items():
        if outcome.problem is not None:
            probe.warn(call_name, outcome.problem)
        if outcome.result is not None:
            _set_version_label(probe, call_name.removeprefix("version of "), *outcome.result)


def _set_version_label(probe: ProbeRun, name: str, version: str, source: str) -> None:
    # A version from an HTTP request proves that the tool's server runs. So mark the tool as installed, even if its
    # executable was not found.
    if source.startswith("GET "):
        probe.set_label(tool_label(name), True, source)
    if version not in PLACEHOLDER_VERSIONS:
        probe.set_label(f"{tool_label(name)}_version", version, source)


def extract_version(output: str, version_pattern: re.Pattern[str]) -> str | None:
    """Returns the version in the output of a program, from any line."""
    match = version_pattern.search(output)
    version = match[1].rstrip(".-+~") if match is not None else None
    return None if version in PLACEHOLDER_VERSIONS else version


def _tool_version_and_source(probe: ProbeRun, tool: VersionedTool, path: str | None) -> tuple[str, str] | None:
    """Returns (a tool's version, where it was read), or None if the version is unknown.

    Runs the program at `path` only as a last resort. Docker's and ollama's servers are asked first, and Go has a
    VERSION file. A program that is missing or not executable gives None; other failures to run it raise OSError.
    """
    by_socket = SERVER_VERSION_READERS.get(tool.name)
    reported = by_socket(probe) if by_socket is not None else None
    if reported is not None and (path is None or reported[0] not in PLACEHOLDER_VERSIONS):
        return reported
    if path is None:
        return None
    if tool.name == "go" and (reported := _go_version(probe, path)):
        return reported
    if not _is_trusted_program(probe, path):
        return None
    try:
        result = probe.facades.run((path, tool.argument))
    except OSError as error:
        if error.errno in (errno.ENOENT, errno.EACCES, errno.ENOEXEC):
            return None
        raise
    version = extract_version(f"{result.output}\n{result.errors}", tool.version_pattern)
    return (version, f"{path} {tool.argument}") if version is not None else None


def _docker_version(probe: ProbeRun) -> tuple[str, str] | None:
    """Returns (the Docker daemon's version, a description of the request for it), or None if Docker does not answer."""
    answer = request_json(probe, f"unix:{DOCKER_SOCKET}:/version") if probe.exists(DOCKER_SOCKET) else None
    version = json_field(answer, "Version")
    # Podman can serve Docker's socket too, and its version must not be reported as Docker's.
    is_podman = any(json_field(part, "Name") == "Podman Engine" for part in json_list(answer, "Components"))
    return (version, f"GET {DOCKER_SOCKET}/version") if isinstance(version, str) and not is_podman else None


SERVER_VERSION_READERS = {"docker": _docker_version, "ollama": ollama.running_server_version}


def _go_version(probe: ProbeRun, path: str) -> tuple[str, str] | None:
    """Returns Go's version and the path of the VERSION file that it was read from. `path` is the `go` program."""
    target = probe.read_link(path)
    real = posixpath.normpath(posixpath.join(posixpath.dirname(path), target)) if target else path
    file = posixpath.join(posixpath.dirname(posixpath.dirname(real)), "VERSION")
    match = re.match(r"go" + _DOTTED, probe.read_text(file) or "")
    return (match[1], file) if match is not None else None


def _program_directories(probe: ProbeRun) -> tuple[str, ...]:
    listed = (probe.facades.environment("PATH") or "").split(":")[:MAX_PATH_ENTRIES]
    return tuple(dict.fromkeys((*(entry.rstrip("/") for entry in listed if entry.startswith("/")), *DIRECTORIES)))


def _known_commands_by_directory(probe: ProbeRun) -> dict[str, frozenset[str]]:
    """Searches PATH and the standard program directories for the commands that this module detects.

    Returns the commands found in each directory, in search order. A directory that hangs is skipped with a warning.
    """
    directories = _program_directories(probe)

    def search_all() -> dict[str, frozenset[str]]:
        return {directory: _known_commands_in_directory(probe, directory) for directory in directories}

    # First search all directories in one thread. Many threads would take twice as long, as they contend for the GIL.
    together = run_in_thread("programs", search_all, _COMBINED_SEARCH_SECONDS)
    if together.result is not None:
        return together.result
    # The search in one thread failed. Give each directory its own thread and timeout, so that a dead network mount
    # hides only the programs on it.
    searches = {
        f"programs in {directory}": TimedCall(
            partial(_known_commands_in_directory, probe, directory), _DIRECTORY_SECONDS
        )
        for directory in directories
    }
    found: dict[str, frozenset[str]] = {}
    for directory, outcome in zip(directories, run_in_threads(searches).values(), strict=True):
        if outcome.result is None:
            probe.warn(directory, f"the programs in this folder are not detected: {outcome.problem}")
        else:
            found[directory] = outcome.result
    return found


def _known_commands_in_directory(probe: ProbeRun, directory: str) -> frozenset[str]:
    # Check the directory first: many do not exist, and each would cost a system call for every command.
    if not probe.exists(directory or "/"):
        return frozenset()
    return frozenset(command for command in _ALL_COMMANDS if probe.exists(f"{directory}/{command}"))


def _program_path(found: Mapping[str, frozenset[str]], name: str) -> str | None:
    """Returns the path of the program `name`, or None if it is not installed.

    `found` maps each searched directory to the commands in it.
    """
    for command in COMMANDS.get(name, (name,)):
        for directory, commands in found.items():
            if command in commands:
                return f"{directory}/{command}"
    return None


def _is_trusted_program(probe: ProbeRun, path: str) -> bool:
    """Returns True if only root, root's group and this user can change the program."""
    try:
        status = probe.facades.status(path)
    except OSError:
        return False
    # conda-forge's programs have the mode 775, so root's own group may write too.
    writable_by_others = 0o002 if status.gid == 0 else 0o022
    return status.uid in root_and_own_uids() and not status.mode & writable_by_others

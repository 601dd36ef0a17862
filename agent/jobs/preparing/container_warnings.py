"""Warns of containers that would use other jobs' GPUs, or that shoal could not stop. It never changes the command.

A script may keep options in variables, where they cannot be tied to a command. To avoid false alarms, a harmful option
is looked for only in the container command. An option that fixes the problem is accepted anywhere in the script.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence

from ..lifecycle.container_command import ContainerCommand, parse_container_command

_SHARED_GPUS_WARNING = "the container also uses the GPUs of others"
_COMMAND_SUBSTITUTION_PATTERN = r"\$\([^()\n]*\)|`[^`\n]*`"
_CONTAINER_ENGINE_PATTERN = r"(?<![\w.-])(?:docker|podman) "
_SUDO_KEEPS_VARIABLES = r" -\w*E| --preserve-env"
_NVIDIA_DEVICE_PREFIX = "nvidia.com/gpu="


def container_warnings(arguments: Sequence[str], text: str, *, is_worker: bool) -> list[str]:
    """Returns warnings about the `docker` and `podman` commands that a job runs.

    `text` is the job's command line, followed by the lines of its shell script.
    """
    direct = parse_container_command(arguments)
    commands = [("", direct)] if direct else _find_container_commands(text)
    warnings: list[str] = []
    for before, command in commands:
        has_sudo = bool(re.search(r"\bsudo ", before))
        drops_variables = has_sudo and not re.search(_SUDO_KEEPS_VARIABLES, before)
        warnings += _gpu_sharing_warnings(command, text, drops_variables=drops_variables)
        if command.is_detached and (is_worker or _nvidia_gpu_options(command) or _has_amd_gpus(command)):
            warnings.append(f"with {command.engine} run -d, the job does not wait for its container; remove -d")
        if is_worker and command.option_values("-p", "--publish"):
            warnings.append(
                f"with {command.engine} run -p, a stop can cut running requests; "
                "use --network host, and let the server listen on {port}"
            )
        if command.is_foreground_docker_run and not (direct or has_sudo or "--init" in text):
            warnings.append("shoal cannot kill the container of a docker run inside another command; give it --init")
    return list(dict.fromkeys(warnings))


def _find_container_commands(text: str) -> Iterator[tuple[str, ContainerCommand]]:
    """Yields a pair for each container command in a script: the text before it, such as `sudo `, and the command."""
    for line in re.split(r"[;&|\n]", re.sub(_COMMAND_SUBSTITUTION_PATTERN, _mask_command_substitution, text)):
        if engine := re.search(_CONTAINER_ENGINE_PATTERN, line):
            before, rest = line[: engine.start()], line[engine.start() :]
            try:
                words = shlex.split(rest)
            except ValueError:  # splitting the script has cut through a quoted string
                words = [word.strip("\"'") for word in rest.split()]
            if command := parse_container_command(words):
                yield before, command


def _mask_command_substitution(substitution: re.Match[str]) -> str:
    """Replaces a command substitution such as `$(id -u)` with a single word, unless it starts a container."""
    if re.search(f"{_CONTAINER_ENGINE_PATTERN}(?:run|create) ", substitution[0]):
        return substitution[0]
    return "$OUTPUT"


def _gpu_sharing_warnings(command: ContainerCommand, text: str, *, drops_variables: bool) -> Iterator[str]:
    """Yields a warning for each option that exposes GPUs to the container without limiting it to the job's GPUs.

    `text` is the whole script. `drops_variables` is True if the command runs under a sudo that clears the environment.
    """

    def passes_variable(variable: str) -> bool:
        """Returns True if the script passes this environment variable into the container."""
        option = rf"""(?:-e|--env)[= ]?["']?{variable}"""
        is_inherited = bool(re.search(rf"{option}(?![\w=])|--env-host", text))
        is_expanded = bool(re.search(rf"""{option}=["']?\$""", text))
        return is_expanded or (is_inherited and not drops_variables)

    without_sudo = ", without sudo, which drops the variables" if drops_variables else ""
    advice = f"-e CUDA_VISIBLE_DEVICES -e CUDA_DEVICE_ORDER{without_sudo}; or in a script, select $SHOAL_GPU_UUIDS"
    all_gpus = "--gpus all" if command.engine == "docker" else f"--device {_NVIDIA_DEVICE_PREFIX}all"
    for option, choice in _nvidia_gpu_options(command):
        is_computed = "$" in choice or (option.startswith("--runtime") and passes_variable("NVIDIA_VISIBLE_DEVICES"))
        # CUDA_VISIBLE_DEVICES holds the host's GPU indices, so it works only in a container that sees all GPUs.
        is_confined = bool(re.search(r"\ball\b", choice)) and passes_variable("CUDA_VISIBLE_DEVICES")
        if not (is_computed or is_confined):
            yield f"with {option}, {_SHARED_GPUS_WARNING}; write {all_gpus} {advice}"

    has_chosen_card = any("$" in device for device in command.option_values("--device"))
    if _has_amd_gpus(command) and not (has_chosen_card or passes_variable("ROCR_VISIBLE_DEVICES")):
        yield f"with --device /dev/kfd, {_SHARED_GPUS_WARNING}; write -e ROCR_VISIBLE_DEVICES{without_sudo}"


def _nvidia_gpu_options(command: ContainerCommand) -> list[tuple[str, str]]:
    """Returns each option that gives the container NVIDIA GPUs, paired with the GPUs that it selects, such as `all`."""
    choices = [(f"--gpus {value}", value) for value in command.option_values("--gpus")]
    devices = [device for device in command.option_values("--device") if device.startswith(_NVIDIA_DEVICE_PREFIX)]
    choices += [(f"--device {device}", device.removeprefix(_NVIDIA_DEVICE_PREFIX)) for device in devices]
    if not choices and "nvidia" in command.option_values("--runtime"):
        choices.append(("--runtime nvidia", "all"))  # CUDA images select all GPUs by default
    return choices


def _has_amd_gpus(command: ContainerCommand) -> bool:
    return any(device.startswith("/dev/kfd") for device in command.option_values("--device"))

"""Warns of containers that would take the GPUs of other jobs, or that shoal could not stop. It rewrites nothing.

A script may keep options in variables. So a mistake counts only in the command itself, but its remedy anywhere.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Sequence

from ..lifecycle.container_command import ContainerCommand, parse_container_command

_OTHERS_GPUS = "the container also uses the GPUs of others"
_SUBSTITUTION = r"\$\([^()\n]*\)|`[^`\n]*`"
_ENGINE = r"(?<![\w.-])(?:docker|podman) "
_SUDO_KEEPS_VARIABLES = r" -\w*E| --preserve-env"
_NVIDIA_DEVICE = "nvidia.com/gpu="


def container_warnings(arguments: Sequence[str], text: str, *, is_worker: bool) -> list[str]:
    """Returns the warnings for a job's command. `text`: that command as a line, and the lines of its script."""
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
        if command.is_attached_docker and not (direct or has_sudo or "--init" in text):
            warnings.append("shoal cannot kill the container of a docker run inside another command; give it --init")
    return list(dict.fromkeys(warnings))


def _find_container_commands(text: str) -> Iterator[tuple[str, ContainerCommand]]:
    """Yields each container's command in a script, after the text that precedes it, such as `sudo `."""
    for line in re.split(r"[;&|\n]", re.sub(_SUBSTITUTION, _simplify_substitution, text)):
        if engine := re.search(_ENGINE, line):
            before, rest = line[: engine.start()], line[engine.start() :]
            try:
                words = shlex.split(rest)
            except ValueError:  # a quotation begins or ends outside this piece
                words = [word.strip("\"'") for word in rest.split()]
            if command := parse_container_command(words):
                yield before, command


def _simplify_substitution(substitution: re.Match[str]) -> str:
    """Returns one word for `$(id -u)`, but keeps `$(docker run ...)`."""
    if re.search(f"{_ENGINE}(?:run|create) ", substitution[0]):
        return substitution[0]
    return "$OUTPUT"


def _gpu_sharing_warnings(command: ContainerCommand, text: str, *, drops_variables: bool) -> Iterator[str]:
    def passes(variable: str) -> bool:
        option = rf"""(?:-e|--env)[= ]?["']?{variable}"""
        is_inherited = bool(re.search(rf"{option}(?![\w=])|--env-host", text))
        is_expanded = bool(re.search(rf"""{option}=["']?\$""", text))
        return is_expanded or (is_inherited and not drops_variables)

    without_sudo = ", without sudo, which drops the variables" if drops_variables else ""
    advice = f"-e CUDA_VISIBLE_DEVICES -e CUDA_DEVICE_ORDER{without_sudo}; or in a script, select $SHOAL_GPU_UUIDS"
    all_gpus = "--gpus all" if command.engine == "docker" else f"--device {_NVIDIA_DEVICE}all"
    for option, choice in _nvidia_gpu_options(command):
        is_computed = "$" in choice or (option.startswith("--runtime") and passes("NVIDIA_VISIBLE_DEVICES"))
        # The variable holds the host's numbers, which mean other cards in a container that has only some.
        is_confined = bool(re.search(r"\ball\b", choice)) and passes("CUDA_VISIBLE_DEVICES")
        if not (is_computed or is_confined):
            yield f"with {option}, {_OTHERS_GPUS}; write {all_gpus} {advice}"

    has_chosen_card = any("$" in device for device in command.option_values("--device"))
    if _has_amd_gpus(command) and not (has_chosen_card or passes("ROCR_VISIBLE_DEVICES")):
        yield f"with --device /dev/kfd, {_OTHERS_GPUS}; write -e ROCR_VISIBLE_DEVICES{without_sudo}"


def _nvidia_gpu_options(command: ContainerCommand) -> list[tuple[str, str]]:
    """Returns each option that gives the container NVIDIA's GPUs, with its choice of cards."""
    choices = [(f"--gpus {value}", value) for value in command.option_values("--gpus")]
    devices = [device for device in command.option_values("--device") if device.startswith(_NVIDIA_DEVICE)]
    choices += [(f"--device {device}", device.removeprefix(_NVIDIA_DEVICE)) for device in devices]
    if not choices and "nvidia" in command.option_values("--runtime"):
        choices.append(("--runtime nvidia", "all"))  # the default of CUDA's images
    return choices


def _has_amd_gpus(command: ContainerCommand) -> bool:
    return any(device.startswith("/dev/kfd") for device in command.option_values("--device"))

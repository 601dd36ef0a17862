"""Parses the options of a `docker run` or `podman run` command line, up to the image's name. It does no I/O."""

from __future__ import annotations

import os
from collections.abc import Sequence

from ..model.plain import PlainValue

# The Docker and Podman options that take no value. Any other option takes the next word, unless that starts with "--".
_SHORT_SWITCHES = "DPdiqt"
_LONG_SWITCHES = frozenset({
    "--debug", "--detach", "--disable-content-trust", "--env-host", "--http-proxy", "--init", "--interactive",
    "--no-healthcheck", "--no-hosts", "--oom-kill-disable", "--passwd", "--privileged", "--publish-all", "--quiet",
    "--read-only", "--read-only-tmpfs", "--remote", "--replace", "--rm", "--rmi", "--rootfs", "--sig-proxy", "--tls",
    "--tls-verify", "--tlsverify", "--unsetenv-all", "--use-api-socket",
})  # fmt: skip


class ContainerCommand(PlainValue):
    """A parsed command line that runs or creates a container with Docker or Podman."""

    engine: str
    client: Sequence[str]
    """The program with its global options, such as `docker --context lab`."""
    verb: str
    options: Sequence[tuple[str, str]]
    """The name and value of each option after `run` or `create`. An option without a value has the value "true"."""
    options_at: int
    """The index in the command line of the first word after `run` or `create`."""

    def option_values(self, *names: str) -> list[str]:
        return [value for name, value in self.options if name in names]

    @property
    def is_detached(self) -> bool:
        return any(value.lower() in ("true", "t", "1") for value in self.option_values("-d", "--detach"))

    @property
    def is_foreground_docker_run(self) -> bool:
        """True for `docker run` without `--detach`. Its container is a child of Docker's daemon, and not of the job."""
        return self.engine == "docker" and self.verb == "run" and not self.is_detached


def parse_container_command(words: Sequence[str]) -> ContainerCommand | None:
    """Parses `docker|podman [OPTIONS] [container] run|create [OPTIONS] ...`. Returns None for any other command."""
    if not words:
        return None
    engine = os.path.basename(words[0])
    if engine not in ("docker", "podman"):
        return None
    _, index = _read_options(words, 1)
    client = words[:index]
    if index < len(words) and words[index] == "container":
        index += 1
    if index == len(words) or words[index] not in ("run", "create"):
        return None
    options, _ = _read_options(words, index + 1)
    return ContainerCommand(engine=engine, client=client, verb=words[index], options=options, options_at=index + 1)


def _read_options(words: Sequence[str], index: int) -> tuple[list[tuple[str, str]], int]:
    """Parses the options that start at `index`. Returns their names and values, and the index of the next word."""
    options: list[tuple[str, str]] = []
    while index < len(words) and words[index].startswith(("-", "$")) and words[index] != "--":
        word = words[index]
        index += 1
        if word.startswith("$"):  # skip a shell variable, which may expand to further options
            continue
        if word.startswith("--"):
            name, _, value = word.partition("=")
            takes_next_word = word == name and name not in _LONG_SWITCHES
        else:
            letter, rest = word[1:2], word[2:]
            # Split combined short options, such as `-itd`. Only the last of them can have a value.
            while letter in _SHORT_SWITCHES and rest[:1].isalpha():
                options.append((f"-{letter}", "true"))
                letter, rest = rest[0], rest[1:]
            name = f"-{letter}"
            value = rest.removeprefix("=")
            takes_next_word = not rest and letter not in _SHORT_SWITCHES
        if takes_next_word and index < len(words) and not words[index].startswith("--"):
            value = words[index]
            index += 1
        options.append((name, value or "true"))
    return options, index

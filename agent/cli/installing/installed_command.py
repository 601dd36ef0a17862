"""The commands that `--install` has stored for one systemd unit, and their JSON file format.

This module does no I/O; `unit` reads and writes the file. A command is on trial from its installation until it first
works.

The file must stay readable after both an upgrade and a downgrade of shoal, so give every new field a default.
Increasing `FORMAT` makes earlier releases reject the file. Do that only if they would otherwise run the command
wrongly.
"""

from __future__ import annotations

import inspect
import json
from collections.abc import Mapping, Sequence
from types import UnionType
from typing import Any, get_args, get_origin

from ...errors import BadConfiguration, BadFrame
from ...jobs.model.plain import PlainValue

FORMAT = 1
_JSON_NAMES = {str: "text in quotes", int: "a whole number", bool: "true or false", list: "a list", dict: "an object"}


class CommandRevision(PlainValue):
    """Identifies one version of an installed `supervise` command.

    The revision is stored with the command, so that a reboot cannot bring back an older version of the command.
    """

    number: int
    digest: str
    count: int
    """The number of workers that the command asks for."""
    restart: int = 0
    """The revision number that `--restart` has set, or 0.

    Workers with a lower revision number are replaced, even if their command is the same.
    """
    needs_proof: bool = False
    """True during a canary update: until a new worker has shown that this revision works, it can be rolled back."""


class InstalledCommand(PlainValue):
    """A shoal command that `--install` has stored, with the working directory and environment to run it in."""

    token: str
    """A random id that is unique to each run of `--install`."""
    words: Sequence[str]
    """The command-line arguments after `shoal`."""
    directory: str
    variables: Mapping[str, str]
    umask: int | None = None
    limits: Mapping[str, int] | None = None
    """The resource limits (rlimits) of the process that installed the command."""
    groups: Sequence[int] = ()
    """The Unix group ids of the login session that installed the command."""
    revision: CommandRevision | None = None
    """The version of a `supervise` command. None for other commands."""
    is_trial: bool = True
    """True until the command has worked for the first time."""
    has_strict_flags: bool = False
    """False if 0.17.0 or an earlier release installed the command. `current_arguments` keeps what its flags meant."""
    has_sold_sizes: bool = False
    """False if 0.19.0 or an earlier release installed the command. `earlier_sizes` keeps the cards that it takes."""


class CommandStack(PlainValue):
    """The commands that are stored for one systemd unit: the current command, and earlier ones for a rollback.

    The earlier commands are kept only until the current command has worked for the first time.
    """

    lines: Sequence[InstalledCommand] = ()
    """The stored commands, oldest first. The unit runs the last command."""
    given_up: int = 0
    """The highest revision number of any command that was rolled back."""

    @property
    def current(self) -> InstalledCommand | None:
        return self.lines[-1] if self.lines else None

    def is_current_and_known_to_work(self, command: InstalledCommand) -> bool:
        """Returns True if the current command is known to work, and installing `command` would change nothing.

        Of the environment, only the `SHOAL_` variables are compared, because most commands read no others. The
        exception is `supervise`, which passes every variable on to its workers. For `supervise`, the result is
        therefore always False.
        """

        def comparison_key(installed: InstalledCommand) -> object:
            shoal_variables = {name: value for name, value in installed.variables.items() if name.startswith("SHOAL_")}
            return [*installed.words], installed.directory, shoal_variables

        current = self.current
        is_supervise_command = bool(command.revision)
        if current is None or current.is_trial or is_supervise_command:
            return False
        return comparison_key(current) == comparison_key(command)

    def with_command_pushed(self, command: InstalledCommand) -> CommandStack:
        """Returns a new stack of installed commands, with `command` on top as the current command.

        An earlier entry for the same command is dropped if that entry has never worked. Keeping the entry would make a
        rollback from `command` run the same failing command again.
        """

        def is_unverified_duplicate(entry: InstalledCommand) -> bool:
            return entry.is_trial and (entry.revision or entry.words) == (command.revision or command.words)

        earlier = [entry for entry in self.lines if not is_unverified_duplicate(entry)]
        return self.replace(lines=[*earlier, command])

    def with_current_marked_working(self) -> CommandStack:
        """Returns a new stack that contains only the current command, marked as known to work."""
        command = self.lines[-1]
        revision = command.revision and command.revision.replace(needs_proof=False)
        return self.replace(lines=[command.replace(is_trial=False, revision=revision)])

    def with_current_rolled_back(self) -> CommandStack:
        """Returns a new stack without the current command, and records that its revision was rolled back."""
        *earlier, failed = self.lines
        return CommandStack(
            lines=earlier, given_up=max(self.given_up, failed.revision.number if failed.revision else 0)
        )

    def to_json(self) -> str:
        lines = [command.to_map() for command in self.lines]
        return json.dumps({"format": FORMAT, "lines": lines, "given_up": self.given_up}, indent=1) + "\n"

    @classmethod
    def from_json(cls, data: bytes, path: str) -> CommandStack:
        """Parses the stored file. Raises BadConfiguration if it is damaged, or has the format of a later release."""
        hint = "remove it with --uninstall, and install the command again"
        try:
            stored = json.loads(data)
            if type(stored["format"]) is not int:
                raise BadConfiguration(f"{path} is damaged: its format is no whole number", hint=hint)
            if stored["format"] > FORMAT:
                raise BadConfiguration(f"{path} is from a later release of shoal", hint=f"upgrade, or {hint}")
            _check_json_types(stored, cls, "")
            return cls(lines=[InstalledCommand.from_map(each) for each in stored["lines"]], given_up=stored["given_up"])
        except (ValueError, KeyError, TypeError, BadFrame) as error:
            raise BadConfiguration(f"{path} is damaged: {error}", hint=hint) from None


def _check_json_types(value: Any, annotation: Any, path: str) -> None:
    """Raises TypeError if a JSON value, or any value nested in it, does not match its type annotation.

    `path` locates the value in the error message. The check is needed because a user may have edited the stored file,
    and a value of the wrong type would crash the systemd unit at every start.
    """
    if get_origin(annotation) is UnionType:
        # For `X | None`, check against X, because None is never stored.
        annotation = get_args(annotation)[0]
    container_type = get_origin(annotation)
    expected_type: Any
    if container_type is Sequence:
        expected_type = list
    elif annotation in _JSON_NAMES:
        expected_type = annotation
    else:
        # Mappings and classes with fields are both stored as JSON objects.
        expected_type = dict
    if value.__class__ is not expected_type:
        raise TypeError(f"{path.lstrip('.')} must be {_JSON_NAMES[expected_type]}")

    if container_type is not None:
        item_annotation = get_args(annotation)[-1]
        items = enumerate(value) if expected_type is list else value.items()
        for key, item in items:
            _check_json_types(item, item_annotation, f"{path}[{key}]")
    elif expected_type is dict:
        for name, field_annotation in inspect.get_annotations(annotation, eval_str=True).items():
            if name in value:
                _check_json_types(value[name], field_annotation, f"{path}.{name}")

"""The kinds of value that a job option can have. No I/O.

A kind says which types Python's keyword takes, how such a value is normalized, and how it is checked. The command line
chooses the parser of a flag by its kind too.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from typing import Any

from ....capabilities.support.phrases import format_duration
from ....capabilities.values.checks import Check, check_name, map_of
from ....capabilities.values.errors import ValueRefused, short_repr
from ...client import requests
from ...errors import BadArgument

# A health check's path must be visible ASCII, as in an HTTP request line. The leading slash is optional, but the path
# must not begin with a scheme or a port.
_HEALTH_PATH = r"(?![^/?]*:|//)[!-~]{1,1024}"
# Maximum number of labels that a user may give a worker. A worker can have 32 in all, and shoal adds some itself.
_MAX_USER_LABELS = 24


class OptionKind:
    """A value that is taken as it is. `hint` is the type annotation of its keyword, as source code."""

    hint: str = "str | None"

    def __init__(self, hint: str = "") -> None:
        self.hint = hint or self.hint

    def from_python(self, value: Any, keyword: str) -> Any:  # noqa: ARG002 - subclasses name it in errors
        """Converts the value of a keyword, which is not None, to the type that `JobOptions` holds."""
        return value

    def checked(self, value: Any, keyword: str) -> Any:  # noqa: ARG002 - subclasses name it in errors
        """Returns a value of `JobOptions`, which is not None, as the job stores it. Raises BadArgument."""
        return value


class Switch(OptionKind):
    """On or off. Its flag takes no value."""

    hint = "bool"


class Number(OptionKind):
    """A whole number in a range. `flag_range` narrows that range on the command line."""

    hint = "int | None"

    def __init__(self, minimum: int, maximum: int, *, flag_range: tuple[int, int] | None = None) -> None:
        super().__init__()
        self.minimum = minimum
        self.maximum = maximum
        self.flag_range: tuple[int, int] = flag_range or (minimum, maximum)

    def checked(self, value: Any, keyword: str) -> int:
        if type(value) is not int or not self.minimum <= value <= self.maximum:
            expected = f"a whole number from {self.minimum} to {self.maximum}"
            raise BadArgument(f"argument {keyword}: expected {expected}, got {short_repr(value)}", path=keyword)
        return value


class Duration(OptionKind):
    """A time in seconds. Without `maximum`, the agent checks it as a part of the job's request.

    With `needs_unit`, the flag refuses a bare number.
    """

    hint = "str | float | timedelta | None"

    def __init__(self, *, minimum: int = 1, maximum: int | None = None, needs_unit: bool = False) -> None:
        super().__init__()
        self.minimum = minimum
        self.maximum = maximum
        self.needs_unit = needs_unit

    def from_python(self, value: Any, keyword: str) -> Any:
        return requests.duration_to_seconds(value, keyword)

    def checked(self, value: Any, keyword: str) -> Any:
        if self.maximum is None or (isinstance(value, int | float) and self.minimum <= value <= self.maximum):
            return value
        expected = f"a time from {self.minimum}s to {format_duration(self.maximum)}"
        raise BadArgument(f"argument {keyword}: expected {expected}, got {short_repr(value)}", path=keyword)


class FilePath(OptionKind):
    """A path. An empty one counts as not set."""

    hint = "str | PathLike[str] | None"

    def from_python(self, value: Any, keyword: str) -> str | None:  # noqa: ARG002
        return os.fsdecode(value) or None


class FilePaths(OptionKind):
    """One path or several. The flag is repeatable, and a comma is part of the path."""

    hint = "str | PathLike[str] | Iterable[str | PathLike[str]]"

    def from_python(self, value: Any, keyword: str) -> list[str]:  # noqa: ARG002
        return [*map(os.fsdecode, [value] if isinstance(value, bytes) else as_list(value))]


class JobIds(OptionKind):
    """One job or several. The flag is repeatable, and takes commas."""

    hint = "Job | str | int | Iterable[Job | str | int]"

    def from_python(self, value: Any, keyword: str) -> list[str]:  # noqa: ARG002
        return [str(job) for job in as_list(value)]


class Lines(OptionKind):
    """The input lines of an array. They are read only when the job is built."""

    hint = "Iterable[str | PathLike[str] | bytes] | None"

    def from_python(self, value: Any, keyword: str) -> Any:
        return (line.removeprefix("\ufeff") for line in argument_texts(value, keyword))


class ServiceName(OptionKind):
    """The name under which a worker is published."""

    def checked(self, value: Any, keyword: str) -> str:
        try:
            return check_name(value, keyword)
        except ValueRefused as error:
            raise BadArgument(f"argument {error}", path=keyword) from None


class HealthPath(OptionKind):
    """The URL path of a health check."""

    def checked(self, value: Any, keyword: str) -> str:  # noqa: ARG002
        return validated_health_path(value)


class Labels(OptionKind):
    """The labels of a worker."""

    hint = "Mapping[str, Label] | None"

    def checked(self, value: Any, keyword: str) -> dict[str, Any] | None:  # noqa: ARG002
        return validated_labels(value) or None


def validated_labels(labels: object) -> dict[str, Any]:
    """Validates a worker's labels, and returns them. Raises BadArgument.

    The agent validates them too, but only when the job starts, which may be after a long wait.
    """
    if labels is None:
        return {}
    from ....capabilities.values.values import check_key, check_value

    check_labels = map_of(Check(check_key, {}), Check(check_value, {}), max_items=_MAX_USER_LABELS)
    try:
        return dict(check_labels(requests.to_plain_value(labels), "labels"))
    except ValueRefused as error:
        raise BadArgument(f"argument {error}", path="labels") from None


def validated_health_path(health: object) -> str:
    """Returns the URL path of a health check with a leading slash. Raises BadArgument."""
    if not isinstance(health, str) or not re.fullmatch(_HEALTH_PATH, health):
        raise BadArgument(
            f"argument health: expected the path of a URL, such as /health, got {short_repr(health)}",
            hint="leave out http://, host and port, and write a space or other special character as in a URL: %20",
            path="health",
        )
    return health if health.startswith("/") else f"/{health}"


def as_list(value: Any) -> list[Any]:
    """Returns an iterable's items as a list. A string or any other single value becomes a list of one item."""
    return [value] if isinstance(value, str) or not hasattr(value, "__iter__") else [*value]


def argument_texts(values: Any, keyword: str) -> Iterator[str]:
    """Returns an iterator over a command's arguments or input lines, as texts. Raises BadArgument for a single text."""
    if isinstance(values, str | bytes | os.PathLike):
        raise BadArgument(f"argument {keyword}: expected a list of texts, got one text", path=keyword)
    return map(_argument_text, values)


def _argument_text(argument: Any) -> str:
    return os.fsdecode(argument) if isinstance(argument, bytes) or hasattr(argument, "__fspath__") else str(argument)

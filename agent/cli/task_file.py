"""Reads a task from a file or stdin."""

from __future__ import annotations

from ..errors import UsageError
from .command import read_input

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any


# Limit of a task file in bytes.
_FILE_BYTES = 1 << 20
# Range of integers in messages. The agent checks each field more strictly.
_INT_MIN, _INT_MAX = -(1 << 63), (1 << 64) - 1
_DATES = ("date", "datetime", "time")


def task_from(given: str) -> dict[str, Any]:
    """Returns the fields of the task in a file, or on stdin (`-`).

    Raises:
        UsageError: there is no such file, or it is not valid TOML or JSON, or it contains an unsupported value.
    """
    if given == "-":
        return _parsed(read_input(_FILE_BYTES + 1), "standard input")
    try:
        with open(given, encoding="utf-8-sig") as file:  # noqa: PTH123 - pathlib costs every command its import
            return _parsed(file.read(_FILE_BYTES + 1), given)
    except OSError as error:
        raise UsageError(f"the task file {given} cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise UsageError(f"the task file {given} is not text") from None


def _parsed(text: str, where: str) -> dict[str, Any]:
    """Parses JSON if the name ends with .json or the text begins with `{`, otherwise TOML."""
    if len(text) > _FILE_BYTES:
        raise UsageError(f"{where} is not a valid task: it is longer than {_FILE_BYTES >> 20} MiB")
    is_json = where.endswith(".json") or text.lstrip()[:1] == "{"
    try:
        if is_json:
            import json

            task = json.loads(text)
        else:
            import tomllib

            task = tomllib.loads(text)
        unfit = next(_unfit(task, ""), None)
    except ValueError as error:
        raise UsageError(f"{where} is not valid {'JSON' if is_json else 'TOML'}: {error}") from None
    except RecursionError:
        raise UsageError(f"{where} is not a valid task: its values are nested too deep") from None
    if not hasattr(task, "keys"):
        raise UsageError(f"{where} is not a valid task: expected a map of fields")
    if not task:
        raise UsageError(f"{where} is not a valid task: it is empty")
    if unfit is not None:
        raise UsageError(f"{where}: {unfit}")
    return task


def _unfit(value: Any, path: str) -> Iterator[str]:
    """Yields an error text with the path for each nested value that cannot be sent to the agent as msgpack."""
    kind = type(value).__name__
    if kind == "dict":
        for key, item in value.items():
            yield from _unfit_text(key, path)
            yield from _unfit(item, f"{path}.{key}" if path else key)
    elif kind == "list":
        for position, item in enumerate(value):
            yield from _unfit(item, f"{path}[{position}]")
    elif kind == "str":
        yield from _unfit_text(value, path)
    elif kind == "int" and not _INT_MIN <= value <= _INT_MAX:
        yield f"{path}: the number has more than 64 bits"
    elif kind in _DATES:
        yield f"{path}: a date or time is not allowed; quote it to make it text"


def _unfit_text(text: str, path: str) -> Iterator[str]:
    """Yields an error text if `text` has an unpaired surrogate, which JSON allows but UTF-8 cannot encode."""
    if not text.isascii() and any("\ud800" <= character <= "\udfff" for character in text):
        yield f"{path or 'a key'}: the text is not valid Unicode"

"""The names of runtimes and workers. It is apart from `requirement/runtime_keys`, which commands are too light for."""

import re

from .checks import checked
from .errors import ValueRefused

# A name that can be part of a requirement's key: letters, digits, `_`, `.` and `-`.
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


@checked({"type": "string", "minLength": 1, "maxLength": 64})
def check_name(value: object, path: str) -> str:
    """Checks the name of a runtime, instance, actor or role."""
    if type(value) is not str or _NAME.fullmatch(value) is None:
        raise ValueRefused(path, "at most 64 letters, digits, '_', '.' or '-', beginning with a letter or digit", value)
    return value

"""Validators for the values of individual settings, in addition to those in `capabilities.values.checks`.

`settings` assigns a validator to each setting, and `config` runs it. The `*_from_text` functions first convert the
string from a flag or environment variable to the type that TOML would give. Addresses are validated in `addresses`.

A validator raises ValueRefused, to which `config` adds the setting's name and location. `config` does not add the
value, because it may be a secret that was pasted into the wrong line.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ...capabilities.values.amounts import coerce_label_value, parse_size_mb
from ...capabilities.values.checks import Check, check_instance, did_you_mean, integer
from ...capabilities.values.durations import lacks_unit, parse_duration
from ...capabilities.values.errors import ValueRefused, short_repr
from ...capabilities.values.label_text import BOOL_WORDS, without_quotes
from ...capabilities.values.labels import check_label_key, is_node_key, lookup_label
from ...capabilities.values.values import BARE_MB, CapValue, check_key
from ...gossip.values.address import address_text
from .node_name import MAX_NAME_CHARACTERS, is_node_id, is_valid_node_or_cluster_name
from .seed_sources import parse_seed

# Only root may listen on a lower port.
_FIRST_USER_PORT = 1024
# Matches the user names that useradd(8) allows, and also the dots and the trailing `$` that Samba and LDAP use.
_USER_NAME_PATTERN = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}\$?")
# Maximum number of digits in an integer, enough for 64 bits. `int()` would raise ValueError for a very long string.
_MAX_INTEGER_DIGITS = 20
# Matches a list in TOML syntax, such as `[0, 1]` or `["a", "b"]`. An IPv6 address such as `[::1]` does not match.
_TOML_LIST_PATTERN = re.compile(r"\[((?:[0-9,\s]*+[\"'].*|[0-9,\s]*))\]", re.DOTALL)
# Maximum length of a list setting. It is enough to list every node as a seed, at the default limit on cluster size.
MAX_LIST_ITEMS = 20_000
# Maximum amount of a custom resource in `[resources]`. It is far above any real number of licences or ports.
COUNTER_MAX = 1_000_000_000
# The names of the resources that every node has built in. A custom resource in `[resources]` may not use them.
_BUILT_IN_RESOURCES = ("cpus", "memory", "memory_mb", "gpus", "gpu_memory", "gpu_memory_mb")
# Maximum duration (68 years). Other nodes would reject gossiped data that contains a much larger number.
_MAX_DURATION_SECONDS = 1 << 31
# These values mean "no time limit". "unlimited" and "infinite" are accepted because Slurm's MaxTime uses them.
_NO_TIME_LIMIT_WORDS = ("0", "unlimited", "infinite")
# Matches a GPU's UUID as the NVIDIA (NVML) or AMD (KFD) driver reports it, or a PCI address.
_GPU_ID_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9:./_-]{0,127}")


def check_string(value: object) -> str:
    if not isinstance(value, str) or "\0" in value:
        raise ValueRefused("", "a string", value)
    return value


def check_path(value: object) -> str:
    """Checks that `value` is a path, and expands a leading `~` to the home directory of the user who runs the agent."""
    path = check_string(value)
    try:
        return str(Path(path).expanduser()) if path.startswith("~") else path
    except RuntimeError:
        raise ValueRefused("", "a path", path, f"the home directory in {path!r} is not known") from None


def _list_validator(check_item: Callable[[Any], object], expected: str) -> Check:
    """Returns a validator that applies `check_item` to each list element. Error messages say "a list of `expected`"."""

    def check(value: Any, where: str) -> tuple[object, ...]:
        items = check_instance(value, where, f"a list of {expected}", list, tuple)
        if len(items) > MAX_LIST_ITEMS:
            raise ValueRefused(where, f"a list of at most {MAX_LIST_ITEMS} items, got {len(items)}", len(items))
        return tuple(map(check_item, items))

    return Check(check)


def _validate_absolute_path(value: object) -> str:
    if not (expanded := check_path(value)).startswith("/"):
        raise ValueRefused("", f"paths that begin with /, got {expanded!r}", value)
    return expanded


def _validate_unix_user_name(value: object) -> str:
    """Checks the syntax of a user name or a numeric user id. Whether the user exists is checked later."""
    if not isinstance(value, str) or not _USER_NAME_PATTERN.fullmatch(value):
        raise ValueRefused("", f"names or numbers of users, got {value!r}", value)
    return value


def _validate_gpu_index_or_uuid(value: object) -> int | str:
    """Checks that `value` is a GPU's index (an integer or a string) or UUID, but not that the GPU exists."""
    value = integer_from_text(value) if isinstance(value, str) else value
    if (type(value) is int and value >= 0) or (isinstance(value, str) and _GPU_ID_PATTERN.fullmatch(value)):
        return value
    raise ValueRefused("", f"numbers or uuids of GPUs, got {short_repr(value)}", value)


check_gpu_ids: Check = _list_validator(
    _validate_gpu_index_or_uuid, 'numbers or uuids of GPUs, such as [0] or ["GPU-5f3c..."]'
)
check_absolute_paths: Check = _list_validator(_validate_absolute_path, 'paths, such as ["/srv/models"]')
check_users: Check = _list_validator(_validate_unix_user_name, 'users, such as ["ollama", "1001"]')
check_seeds: Check = _list_validator(parse_seed, 'addresses, such as ["10.0.0.7:7931"]')


def subset_validator(*allowed_words: str) -> Callable[[Any], tuple[str, ...]]:
    """Returns a validator that accepts a list of items from `allowed_words`, and removes duplicates from the list."""

    def check_word(value: object) -> object:
        if check_instance(value, "", "a list of words", str) not in allowed_words:
            raise ValueRefused(
                "", f"one of {', '.join(allowed_words)}, got {value!r}", value, did_you_mean(value, allowed_words)
            )
        return value

    check = _list_validator(check_word, f'words, such as ["{allowed_words[0]}"]')
    return lambda value: tuple(dict.fromkeys(check(value)))


def check_name(value: object) -> str:
    if isinstance(value, str) and is_valid_node_or_cluster_name(value):
        return value
    if isinstance(value, str) and len(value) > MAX_NAME_CHARACTERS:
        raise ValueRefused("", f"a name of at most {MAX_NAME_CHARACTERS} characters, got {len(value)}", value)
    wanted = "a name that begins with a letter or digit, and has only letters, digits, dots, underscores and hyphens"
    hint = "a name must not look like a node id (32 hexadecimal digits)" if is_node_id(value) else ""
    raise ValueRefused("", f"{wanted}, got {short_repr(value)}", value, hint)


def check_name_or_empty(value: object) -> str:
    return "" if value == "" else check_name(value)


def check_custom_label_key(value: object) -> str:
    """Checks that `value` is the key of a user-defined label, or is empty.

    This validates the setting `node.only_for`, which dedicates a node to work that requests this label. A built-in
    label such as `arch` is rejected, because unrelated work might request it too.
    """
    wanted = 'the key of one label of your own, such as "backup"'
    if not isinstance(value, str):
        raise ValueRefused("", wanted, value)
    key = value.strip()
    if not key:
        return ""
    if "=" in key:
        raise ValueRefused("", wanted, value, "give only the key here; set its value under [labels] or with --label")
    if lookup_label(key) or is_node_key(key):
        raise ValueRefused("", wanted, value, f"shoal sets {key} itself")
    return check_label_key(key, "")


def integer_from_text(text: str) -> object:
    """Converts a string of digits to an integer. Returns any other string unchanged, for the validator to reject."""
    digits = text.strip()
    return int(digits) if digits.isascii() and digits.isdigit() and len(digits) <= _MAX_INTEGER_DIGITS else text


def parse_memory_mb(value: object) -> int:
    """Parses a memory size into MiB. Rejects a small number without a unit, because "8" rarely means 8 MiB."""
    amount = parse_size_mb(value)
    if 0 < amount < BARE_MB and str(value).strip()[-1].isdigit():
        raise ValueRefused("", f"an amount with its unit, such as {amount}GiB or {amount}MiB", value)
    return amount


def parse_duration_seconds(value: object) -> int:
    """Parses a duration into whole seconds, where 0 means no limit.

    Any other number must have a unit, because Slurm users would expect "30" to mean minutes.
    """
    # Convert to a string first, because TOML parses an unquoted 02:00:00 as a time of day.
    text = str(value).strip()
    if text.lower() in _NO_TIME_LIMIT_WORDS:
        return 0
    if lacks_unit(text):
        raise ValueRefused("", 'a time with its unit, such as "2h" or "30m"', value)
    if (seconds := parse_duration(text)) > _MAX_DURATION_SECONDS:
        raise ValueRefused("", f"a time of at most {_MAX_DURATION_SECONDS} s", value)
    return math.ceil(seconds)


def parse_port_range(value: object) -> tuple[int, int]:
    """Parses a port range such as "20000-20099" or "20000:20099", and returns its first and last port."""
    match = re.fullmatch(r"([0-9]{1,5}) *[-:\N{EN DASH}] *([0-9]{1,5})", str(value).strip())
    if match is None or not _FIRST_USER_PORT <= int(match[1]) < int(match[2]) < 1 << 16:
        raise ValueRefused("", f'a range of ports within {_FIRST_USER_PORT}-65535, such as "20000-20099"', value)
    return int(match[1]), int(match[2])


def check_resource_counter(key: str, value: object) -> int:
    """Validates the name and the amount of a custom resource in `[resources]`, such as `matlab = 4`."""
    if check_key(key, "").lower() in _BUILT_IN_RESOURCES:
        hint = f"shoal detects {key} itself; [reserve] keeps a part of it back"
        raise ValueRefused("", "a name of your own, such as matlab", key, hint)
    return integer(0, COUNTER_MAX)(value)


def check_label(key: str, value: object) -> CapValue:
    """Validates the key and the value of a label from the configuration, and returns the value in the label's type."""
    check_label_key(key, "")
    return coerce_label_value(key, value, "")


def boolean_from_text(text: str) -> object:
    return BOOL_WORDS.get(text.strip().lower(), text)


def choice_from_text(text: str) -> object:
    return text.strip().lower()


def list_from_text(text: str) -> object:
    """Splits a string into a list at commas and newlines. Also accepts TOML list syntax, such as `["a", "b"]`."""
    if match := _TOML_LIST_PATTERN.fullmatch(text.strip()):
        text = match[1]
    return [without_quotes(part.strip()) for part in re.split(r"[,\n]", text) if part.strip()]


def to_json_value(value: Any, path: str = "") -> object:
    """Converts a setting's value to JSON types. Addresses become strings. `path` is the setting's `section.key`."""
    if type(value).__name__ not in ("tuple", "PinnedAddress"):
        return value if value is None or isinstance(value, (str, int, float)) else str(value)
    # Format a (host, port) pair as "host:port". The list of GPUs in `reserve.gpus`, such as (0, 1), can look like such
    # a pair, so exclude that setting.
    if len(value) == 2 and type(value[1]) is int and path != "reserve.gpus":
        return address_text(value)
    return [to_json_value(item) for item in value]

"""Checks of single values, from TOML or from the text of a flag or variable.

These checks extend `capabilities.values.checks`. The caller adds the setting's name and source to an error. It does
not add the value, which may be a secret pasted into the wrong line. Checks of a single address are in `addresses`.

`settings` names the check of each setting, and `config` runs it.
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
from .node_name import MAX_NAME_CHARACTERS, is_node_id, is_valid_name
from .seed_sources import parse_seed

# Only root may listen on a lower port.
_FIRST_USER_PORT = 1024
# Names that useradd(8) allows, and the dots and final dollar of Samba and LDAP.
_USER = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}\$?")
# Limit of digits in a number: enough for 64 bits. Without a limit, `int` raises ValueError for very long text.
_DIGITS = 20
# An IPv6 address in brackets is no list: it has a colon, and no quote before it.
_LISTED = re.compile(r"\[((?:[0-9,\s]*+[\"'].*|[0-9,\s]*))\]", re.DOTALL)
# Limit of items in a list: enough to name every member of the largest default cluster as a seed.
MAX_LIST_ITEMS = 20_000
# Limit of a counter in `[resources]`, far above any number of licences or ports.
COUNTER_MAX = 1_000_000_000
# Names of the pools that every node has; no counter may take one.
_BUILT_IN_POOLS = ("cpus", "memory", "memory_mb", "gpus", "gpu_memory", "gpu_memory_mb")
# Limit of a duration, 68 years. Other nodes refuse a section with a much larger number.
_LONGEST_SECONDS = 1 << 31
# Slurm's words for a MaxTime of none, and ours.
_NO_LIMIT = ("0", "unlimited", "infinite")
# A uuid as NVML or KFD reports it, or a PCI address.
_GPU_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9:./_-]{0,127}")


def check_string(value: object) -> str:
    if not isinstance(value, str) or "\0" in value:
        raise ValueRefused("", "a string", value)
    return value


def check_path(value: object) -> str:
    """Checks a path. A leading `~` is the home of the user who runs the agent."""
    given = check_string(value)
    try:
        return str(Path(given).expanduser()) if given.startswith("~") else given
    except RuntimeError:
        raise ValueRefused("", "a path", given, f"the home directory in {given!r} is not known") from None


def _list_validator(check_item: Callable[[Any], object], expected: str) -> Check:
    """Returns a check that applies `item` to each element of a list. `wanted` describes the elements in errors."""

    def check(value: Any, where: str) -> tuple[object, ...]:
        items = check_instance(value, where, f"a list of {expected}", list, tuple)
        if len(items) > MAX_LIST_ITEMS:
            raise ValueRefused(where, f"a list of at most {MAX_LIST_ITEMS} items, got {len(items)}", len(items))
        return tuple(map(check_item, items))

    return Check(check)


def _check_absolute_path(value: object) -> str:
    if not (expanded := check_path(value)).startswith("/"):
        raise ValueRefused("", f"paths that begin with /, got {expanded!r}", value)
    return expanded


def _check_user(value: object) -> str:
    """Checks the name or number of a user. Whether the user exists is checked later."""
    if not isinstance(value, str) or not _USER.fullmatch(value):
        raise ValueRefused("", f"names or numbers of users, got {value!r}", value)
    return value


def _check_gpu_id(value: object) -> int | str:
    """Checks the number of a GPU, also as text, or its uuid. Whether the GPU exists is checked later."""
    value = integer_from_text(value) if isinstance(value, str) else value
    if (type(value) is int and value >= 0) or (isinstance(value, str) and _GPU_ID.fullmatch(value)):
        return value
    raise ValueRefused("", f"numbers or uuids of GPUs, got {short_repr(value)}", value)


check_gpu_ids: Check = _list_validator(_check_gpu_id, 'numbers or uuids of GPUs, such as [0] or ["GPU-5f3c..."]')
check_absolute_paths: Check = _list_validator(_check_absolute_path, 'paths, such as ["/srv/models"]')
check_users: Check = _list_validator(_check_user, 'users, such as ["ollama", "1001"]')
check_seeds: Check = _list_validator(parse_seed, 'addresses, such as ["10.0.0.7:7931"]')


def subset_validator(*words: str) -> Callable[[Any], tuple[str, ...]]:
    """Returns a check for a list of these words. It drops repetitions."""

    def check_word(value: object) -> object:
        if check_instance(value, "", "a list of words", str) not in words:
            raise ValueRefused("", f"one of {', '.join(words)}, got {value!r}", value, did_you_mean(value, words))
        return value

    check = _list_validator(check_word, f'words, such as ["{words[0]}"]')
    return lambda value: tuple(dict.fromkeys(check(value)))


def check_name(value: object) -> str:
    if isinstance(value, str) and is_valid_name(value):
        return value
    if isinstance(value, str) and len(value) > MAX_NAME_CHARACTERS:
        raise ValueRefused("", f"a name of at most {MAX_NAME_CHARACTERS} characters, got {len(value)}", value)
    wanted = "a name that begins with a letter or digit, and has only letters, digits, dots, underscores and hyphens"
    hint = "a name must not look like a node id (32 hexadecimal digits)" if is_node_id(value) else ""
    raise ValueRefused("", f"{wanted}, got {short_repr(value)}", value, hint)


def check_name_or_empty(value: object) -> str:
    return "" if value == "" else check_name(value)


def check_custom_label_key(value: object) -> str:
    """Checks the key of an operator's label, or "". Any work may have terms on a well-known key, so that is refused."""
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
    """Converts the text of a flag or variable to a number. Other text is returned for the check to refuse."""
    digits = text.strip()
    return int(digits) if digits.isascii() and digits.isdigit() and len(digits) <= _DIGITS else text


def parse_memory_mb(value: object) -> int:
    """Checks an amount of memory, and returns MiB. A small number needs its unit: nobody means 8 MiB by 8."""
    amount = parse_size_mb(value)
    if 0 < amount < BARE_MB and str(value).strip()[-1].isdigit():
        raise ValueRefused("", f"an amount with its unit, such as {amount}GiB or {amount}MiB", value)
    return amount


def parse_duration_seconds(value: object) -> int:
    """Checks a duration, and returns whole seconds. It needs its unit: Slurm's users mean minutes by 30."""
    typed = str(value).strip()  # TOML reads a bare 02:00:00 as a time of day
    if typed.lower() in _NO_LIMIT:
        return 0
    if lacks_unit(typed):
        raise ValueRefused("", 'a time with its unit, such as "2h" or "30m"', value)
    if (found := parse_duration(typed)) > _LONGEST_SECONDS:
        raise ValueRefused("", f"a time of at most {_LONGEST_SECONDS} s", value)
    return math.ceil(found)


def parse_port_range(value: object) -> tuple[int, int]:
    """Checks a range as firewalls write it, with a dash or a colon. Returns its first and last port."""
    found = re.fullmatch(r"([0-9]{1,5}) *[-:\N{EN DASH}] *([0-9]{1,5})", str(value).strip())
    if found is None or not _FIRST_USER_PORT <= int(found[1]) < int(found[2]) < 1 << 16:
        raise ValueRefused("", f'a range of ports within {_FIRST_USER_PORT}-65535, such as "20000-20099"', value)
    return int(found[1]), int(found[2])


def check_resource_counter(key: str, value: object) -> int:
    """Checks the name and the size of a counter in `[resources]`."""
    if check_key(key, "").lower() in _BUILT_IN_POOLS:
        hint = f"shoal detects {key} itself; [reserve] keeps a part of it back"
        raise ValueRefused("", "a name of your own, such as matlab", key, hint)
    return integer(0, COUNTER_MAX)(value)


def check_label(key: str, value: object) -> CapValue:
    """Checks that an operator's label is valid in a capability record, and returns the label's typed value."""
    check_label_key(key, "")
    return coerce_label_value(key, value, "")


def boolean_from_text(text: str) -> object:
    return BOOL_WORDS.get(text.strip().lower(), text)


def choice_from_text(text: str) -> object:
    return text.strip().lower()


def list_from_text(text: str) -> object:
    """Splits text at its commas. It may also be a list as a file has it, and as `config show` prints it."""
    if listed := _LISTED.fullmatch(text.strip()):
        text = listed[1]
    return [without_quotes(part.strip()) for part in re.split(r"[,\n]", text) if part.strip()]


def to_json_value(value: Any, path: str = "") -> object:
    """Converts the value of the setting `path` to JSON types. Addresses and address rules become text."""
    if type(value).__name__ not in ("tuple", "PinnedAddress"):
        return value if value is None or isinstance(value, (str, int, float)) else str(value)
    if len(value) == 2 and type(value[1]) is int and path != "reserve.gpus":  # two GPUs look like host and port
        return address_text(value)
    return [to_json_value(item) for item in value]

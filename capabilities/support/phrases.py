"""Small parts of messages for people: counts, shortened lists and ids.

Placement, the agent and client commands share them, so that all messages agree. Commands must start fast, so this
module imports nothing large.
"""

from collections.abc import Sequence

# Hex digits of a node id in tables and logs, as in short ids of containers. Each command accepts them as a prefix.
SHORT_ID = 12
# Characters of a GPU's uuid in tables: `GPU-` and eight digits. A claim accepts them too.
SHORT_UUID = 12
# The beginning of the warning for a task whose words mean nothing to shoal.
NOT_UNDERSTOOD = "nothing in the task was understood"
# A part of the warning for a program for which all cards are too old.
NEEDS_COMPUTE = "needs compute capability"
# The end of the reason for a cordon that only free disk space lifts.
FOR_DISK_RESERVE = "(reserve.disk)"
# Units of amounts in tables, with their size in MiB. Values below 100 are shown with one decimal.
_UNITS = ((1 << 20, "T"), (1 << 10, "G"))


def singular_or_plural(count: int, singular: str, plural: str) -> str:
    """Returns the form of a word that agrees with the count."""
    return singular if count == 1 else plural


def pluralise(count: int, noun: str) -> str:
    """Returns the count with a regular noun: `1 node`, `2 nodes`."""
    return f"{count} {noun}{singular_or_plural(count, '', 's')}"


def format_times(count: int) -> str:
    return singular_or_plural(count, "once", f"{count} times")


def join_truncated(first: Sequence[str], total: int) -> str:
    """Joins the first items of a list for a message, and says how many of `total` are left out: `a, b and 3 more`."""
    text = ", ".join(first)
    return f"{text} and {total - len(first)} more".lstrip() if total > len(first) else text


def format_mb(mb: int) -> str:
    """Returns MiB as tables show them, such as `512M` or `7.5G`."""
    for size, unit in _UNITS:
        if mb >= size:
            value = mb / size
            return f"{value:.1f}{unit}" if value < 100 else f"{value:.0f}{unit}"
    return f"{mb}M"


def short_id(node_id: str) -> str:
    return node_id[:SHORT_ID]


def format_duration(seconds: float) -> str:
    """Returns a duration as a flag takes it: `2h`, `1h30m`, `45s`."""
    minutes, rest = divmod(round(seconds, 3), 60)
    parts = ((minutes // 60, "h"), (minutes % 60, "m"), (rest, "s"))
    return "".join(f"{count:g}{unit}" for count, unit in parts if count) or "0s"

"""Writes a list of nodes for other tools: as an inventory of Ansible, and as a hostfile of Open MPI and DeepSpeed.

Names and labels come from other machines, and both tools act on what they read. So a name is used only if it is a plain
host name, no label becomes a variable of Ansible itself, and no value is a template.
"""

from __future__ import annotations

import argparse
import re
from collections import Counter
from collections.abc import Iterator, Sequence

from . import output
from .output import TableRow
from .parser import positive

SLOT_LABELS = ("gpu_count", "cpu_usable_milli", "cpu_count")
_PREFIX = "shoal_"
# The patterns are compiled at their first use, because every command that lists nodes imports this module.
_HOST_NAME = r"[A-Za-z][A-Za-z0-9_.-]*"
_IP_ADDRESS = r"[0-9a-f][0-9a-f.:]*|::[0-9a-f.:]*"
_NOT_IN_NAMES = r"[^A-Za-z0-9_]"
# Endings of labels whose value differs on nearly every node, so that each group would have one host.
_NO_GROUPS = ("_mb", "_milli", "hostname")
# Names that are no host for Open MPI: the keywords of its hostfile, with `-` or `_` between their words.
_MPI_WORDS = (
    r"localhost|(?:cpu|count|slots)(?:_max)?|max_(?:cpu|count|slots)|user_?name|port|rank|slot|boards"
    r"|sockets(?:_per_board)?|cores(?:_per_socket)?"
)
# Names of groups. Ansible would take a host of such a name for the group.
_ANSIBLE_WORDS = rf"all|ungrouped|{_PREFIX}\w*"


def slots(text: str) -> str | int:
    """Parses the option `--slots`."""
    try:
        return text if text in ("gpus", "cpus") else positive(text)
    except argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(f"expected gpus, cpus or a number above 0, got {text!r}") from None


def hostfile(rows: Sequence[TableRow], per_node: str | int | None, *, by_address: bool) -> Iterator[str]:
    """Yields a line `HOST slots=N` for each host. DeepSpeed refuses a repeated host, so its slots are added up."""
    hosts: Counter[str] = Counter()
    # Open MPI cuts a name at its first dot.
    short_names = Counter(row["name"].partition(".")[0] for row in rows)
    for row, name in zip(rows, _unique_names(rows), strict=True):
        is_clear = (
            name and short_names[name.partition(".")[0]] == 1 and not re.fullmatch(_MPI_WORDS, name.replace("-", "_"))
        )
        host = name if is_clear and not by_address else _address(row)
        if host is not None and (count := _slots(output.labels(row), per_node)):
            hosts[host] += count
    return (f"{host} slots={count}" for host, count in hosts.items())


def _slots(labels: TableRow, per_node: str | int | None) -> int:
    if isinstance(per_node, int):
        return per_node
    gpus, milli, cpus = (value if type(value := labels.get(key)) is int and value > 0 else 0 for key in SLOT_LABELS)
    if per_node == "gpus" or (per_node is None and gpus):
        return gpus
    return max(1, milli // 1000 if milli else cpus)


def ansible(rows: Sequence[TableRow]) -> Iterator[str]:
    """Yields an inventory in YAML. The INI format cannot mark a value as text that is no template."""
    groups: dict[str, dict[str, None]] = {}
    yield from ("all:", "  hosts:" if rows else "  hosts: {}")
    for row, name in zip(rows, _unique_names(rows), strict=True):
        is_clear = name and not re.fullmatch(_ANSIBLE_WORDS, name)
        host = _scalar(name if is_clear else f"node-{re.sub(_NOT_IN_NAMES, '_', row['node_id'])}")
        labels = output.labels(row)
        variables = {"ansible_host": _address(row), f"{_PREFIX}node_id": row["node_id"]}
        # `rack_row` comes before `rack.row`, and keeps the name that both would get.
        for key in sorted(labels, key=lambda key: (re.search(_NOT_IN_NAMES, key) is not None, key)):
            variables.setdefault(_identifier(key), labels[key])
        yield f"    {host}:"
        yield from (f"      {key}: {_scalar(value)}" for key, value in variables.items() if value is not None)
        for key, value in labels.items():
            if value is not False and not key.endswith(_NO_GROUPS):
                groups.setdefault(_identifier(key if value is True else f"{key}_{value}"), {})[host] = None
    yield "  children:" if groups else "  children: {}"
    for group, hosts in sorted(groups.items()):
        yield f"    {group}: {{hosts: {{{', '.join(f'{host}: null' for host in hosts)}}}}}"


def _identifier(text: str) -> str:
    return _PREFIX + re.sub(_NOT_IN_NAMES, "_", text)


def _scalar(value: object) -> str:
    if not isinstance(value, str):
        return output.printable(value)
    quoted = value.encode("unicode_escape").decode().replace('"', '\\"')
    # Ansible evaluates templates on its own machine, with their lookups. A template has a brace, or a header that sets
    # other delimiters.
    return f'!unsafe "{quoted}"' if "{" in value or "#jinja2" in value else f'"{quoted}"'


def _unique_names(rows: Sequence[TableRow]) -> list[str | None]:
    """Returns the name of each node; None if it is no host name, or another node has it too."""
    counts = Counter(row["name"] for row in rows)
    return [name if counts[name := row["name"]] == 1 and re.fullmatch(_HOST_NAME, name) else None for row in rows]


def _address(row: TableRow) -> str | None:
    host = str(row["addr"]).rpartition(":")[0].strip("[]")
    return host if re.fullmatch(_IP_ADDRESS, host) else None

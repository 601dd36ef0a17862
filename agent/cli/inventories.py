"""Formats a node list for other tools: as an Ansible inventory, or as a hostfile for Open MPI and DeepSpeed.

Node names and labels come from other machines, and these tools act on what they read. So a name is used only if it is a
plain host name. Labels get a prefix, so that they cannot set Ansible's own variables, and no value is evaluated as a
template.
"""

from __future__ import annotations

import argparse
import re
from collections import Counter
from collections.abc import Iterator, Sequence

from . import output
from .output import TableRow
from .parser import positive

# The node labels from which the number of slots in a hostfile is computed.
SLOT_LABELS = ("gpu_count", "cpu_usable_milli", "cpu_count")
_ANSIBLE_PREFIX = "shoal_"
# These regular expressions are left uncompiled to save startup time, because every command that lists nodes imports
# this module.
_HOST_NAME = r"[A-Za-z][A-Za-z0-9_.-]*"
_IP_ADDRESS = r"[0-9a-f][0-9a-f.:]*|::[0-9a-f.:]*"
_NON_IDENTIFIER_CHARACTER = r"[^A-Za-z0-9_]"
# Labels with these suffixes do not become Ansible groups. Their values differ on nearly every node, so each group would
# contain a single host.
_UNGROUPED_LABEL_SUFFIXES = ("_mb", "_milli", "hostname")
# Names that cannot be used for a host in an Open MPI hostfile, such as the file's keywords. Open MPI accepts `-` or `_`
# inside a keyword, so replace `-` with `_` before matching.
_MPI_RESERVED_NAMES = (
    r"localhost|(?:cpu|count|slots)(?:_max)?|max_(?:cpu|count|slots)|user_?name|port|rank|slot|boards"
    r"|sockets(?:_per_board)?|cores(?:_per_socket)?"
)
# Names that are reserved for Ansible groups. Ansible would confuse a host that has such a name with the group.
_ANSIBLE_RESERVED_NAMES = rf"all|ungrouped|{_ANSIBLE_PREFIX}\w*"


def slots(text: str) -> str | int:
    """Parses the value of `--slots`, which is `gpus`, `cpus` or a positive number."""
    try:
        return text if text in ("gpus", "cpus") else positive(text)
    except argparse.ArgumentTypeError:
        raise argparse.ArgumentTypeError(f"expected gpus, cpus or a number above 0, got {text!r}") from None


def hostfile(rows: Sequence[TableRow], per_node: str | int | None, *, by_address: bool) -> Iterator[str]:
    """Yields a line `HOST slots=N` for each host. DeepSpeed refuses a repeated host, so its slots are added up."""
    hosts: Counter[str] = Counter()
    # Open MPI cuts a name at its first dot.
    short_names = Counter(row["name"].partition(".")[0] for row in rows)
    for row, name in zip(rows, _unique_host_names(rows), strict=True):
        is_clear = (
            name
            and short_names[name.partition(".")[0]] == 1
            and not re.fullmatch(_MPI_RESERVED_NAMES, name.replace("-", "_"))
        )
        host = name if is_clear and not by_address else _node_ip_address(row)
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
    for row, name in zip(rows, _unique_host_names(rows), strict=True):
        is_clear = name and not re.fullmatch(_ANSIBLE_RESERVED_NAMES, name)
        host = _format_yaml_scalar(
            name if is_clear else f"node-{re.sub(_NON_IDENTIFIER_CHARACTER, '_', row['node_id'])}"
        )
        labels = output.labels(row)
        variables = {"ansible_host": _node_ip_address(row), f"{_ANSIBLE_PREFIX}node_id": row["node_id"]}
        # `rack_row` comes before `rack.row`, and keeps the name that both would get.
        for key in sorted(labels, key=lambda key: (re.search(_NON_IDENTIFIER_CHARACTER, key) is not None, key)):
            variables.setdefault(_to_ansible_identifier(key), labels[key])
        yield f"    {host}:"
        yield from (
            f"      {key}: {_format_yaml_scalar(value)}" for key, value in variables.items() if value is not None
        )
        for key, value in labels.items():
            if value is not False and not key.endswith(_UNGROUPED_LABEL_SUFFIXES):
                groups.setdefault(_to_ansible_identifier(key if value is True else f"{key}_{value}"), {})[host] = None
    yield "  children:" if groups else "  children: {}"
    for group, hosts in sorted(groups.items()):
        yield f"    {group}: {{hosts: {{{', '.join(f'{host}: null' for host in hosts)}}}}}"


def _to_ansible_identifier(text: str) -> str:
    """Converts text to an Ansible variable or group name: adds `shoal_`, and replaces invalid characters with `_`."""
    return _ANSIBLE_PREFIX + re.sub(_NON_IDENTIFIER_CHARACTER, "_", text)


def _format_yaml_scalar(value: object) -> str:
    """Formats a value as a YAML scalar that Ansible will not evaluate as a template."""
    if not isinstance(value, str):
        return output.printable(value)
    quoted = value.encode("unicode_escape").decode().replace('"', '\\"')
    # Tag possible templates as `!unsafe`, because Ansible would evaluate them, including their lookups, on the control
    # machine. Every template contains a brace, or a `#jinja2` header that sets other delimiters.
    return f'!unsafe "{quoted}"' if "{" in value or "#jinja2" in value else f'"{quoted}"'


def _unique_host_names(rows: Sequence[TableRow]) -> list[str | None]:
    """Returns each node's name, with None in place of a name that is not a valid host name or is not unique."""
    counts = Counter(row["name"] for row in rows)
    return [name if counts[name := row["name"]] == 1 and re.fullmatch(_HOST_NAME, name) else None for row in rows]


def _node_ip_address(row: TableRow) -> str | None:
    """Returns the node's IP address without the port, or None if the row contains no IP address."""
    host = str(row["addr"]).rpartition(":")[0].strip("[]")
    return host if re.fullmatch(_IP_ADDRESS, host) else None

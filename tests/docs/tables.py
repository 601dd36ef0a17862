"""Writes the generated tables into the pages of docs/, and writes the OpenAPI file.

Each table stands between the markers `<!-- generated: NAME -->` and `<!-- end generated -->`.
`python tests/docs/tables.py` rewrites all tables, and `test_tables.py` fails if a table is out of date.

To add a table, write a function that returns Markdown, and add the function to `TABLES`. Then put the two markers into
a page, and run this script.
"""

import functools
import re
from collections.abc import Callable

import agent_tables
import command_reference
import label_tables
import limit_tables
import log_table
import placement_tables
import python_reference
from pages import PAGES, TREE, read

TABLES: dict[str, Callable[[], str]] = {
    "calls": agent_tables.calls,
    "python": python_reference.reference,
    "python-values": python_reference.value_reference,
    "python-jobs": python_reference.job_reference,
    "python-proxy": python_reference.proxy_reference,
    "python-install": python_reference.install_reference,
    "python-publish": python_reference.publish_reference,
    "python-supervision": python_reference.supervision_reference,
    "python-pool": python_reference.pool_reference,
    "python-testing": python_reference.testing_reference,
    "python-libraries": python_reference.library_reference,
    "commands": command_reference.reference,
    "errors": agent_tables.errors,
    "launchers": agent_tables.launchers,
    "log-events": log_table.log_events,
    "metrics": agent_tables.metrics,
    "settings": agent_tables.settings,
    "labels": label_tables.labels,
    "vitals": label_tables.vitals,
    "node-facts": label_tables.node_facts,
    **{f"limits-of-{name}": functools.partial(limit_tables.limits, name) for name in limit_tables.LIMITS},
    "rank-keys": placement_tables.rank_keys,
    "banded-keys": placement_tables.banded_keys,
    "reasons": placement_tables.reasons,
}
OPENAPI = "docs/reference/openapi.json"

_BLOCK = re.compile(r"<!-- generated: (?P<name>[a-z-]+) -->\n(?P<body>.*?)<!-- end generated -->", re.DOTALL)


def blocks() -> list[tuple[str, str]]:
    """Returns the name and the current text of each generated table in the Markdown pages."""
    return [(match["name"], match["body"].strip()) for page in PAGES for match in _BLOCK.finditer(read(page))]


def _regenerate_table(match: re.Match[str]) -> str:
    """Regenerates the table that the regular expression has matched, and returns it with its enclosing markers."""
    return f"<!-- generated: {match['name']} -->\n{TABLES[match['name']]().strip()}\n<!-- end generated -->"


if __name__ == "__main__":
    (TREE / OPENAPI).write_text(agent_tables.openapi(), encoding="utf-8")
    for page in PAGES:
        (TREE / page).write_text(_BLOCK.sub(_regenerate_table, read(page)), encoding="utf-8")

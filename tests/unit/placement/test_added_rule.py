"""A rule that is added by the steps in `filters/table.py` is obeyed by every search, also by the fastest."""

import subprocess
import sys

import pytest

# The tables of rules are read at import, so the rule is added in a new process.
PROGRAM = """
from shoal.capabilities import NodeCapabilities, parse_requirement
from shoal.placement.filters import admission
from shoal.placement.filters.rule import Reason, Remembered, rule
from shoal.placement.filters.table import ReasonKind

@rule({arguments})
def _old_rack_reasons(node, _):
    return [Reason(ReasonKind.AVOIDED)] if node.name == "old" else []

admission.RULES += (_old_rack_reasons,)

from shoal.placement import NodeRecord, Options, View, find_suitable_nodes

labels = NodeCapabilities(dict(zone="eu"))
view = View.of(NodeRecord(node_id=name[0] * 32, name=name, capabilities=labels) for name in ("old", "new"))
for more in (dict(), dict(options=Options(strict=True))):
    print(*(node.name for node in find_suitable_nodes(view, parse_requirement("zone=eu"), now=0.0, **more)))
"""


@pytest.mark.parametrize(
    "arguments",
    [
        "",
        "shortcut=Remembered(only=lambda record: record.name == 'old')",
        "asks=lambda situation: situation.task.requirement and 'zone' in situation.task.requirement.label_keys",
    ],
)
def test_find_obeys_an_added_rule_with_and_without_options(arguments):
    program = PROGRAM.format(arguments=arguments)
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout == "new\nnew\n", done.stderr

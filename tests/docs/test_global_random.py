"""shoal never uses the global generator of `random`, which belongs to the program that embeds or imports shoal.

One draw from that generator would make the program's seeded runs unrepeatable.
"""

import ast
from pathlib import Path

import pytest

TREE = Path(__file__).parents[2]
PACKAGES = ("agent", "capabilities", "gossip", "placement")
GENERATOR_CLASSES = {"Random", "SystemRandom"}


def global_functions(source):
    """Returns the names that the source takes from `random`, except the classes of generators."""
    nodes = list(ast.walk(ast.parse(source)))
    imports = [alias for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    module_names = {alias.asname or alias.name for alias in imports if alias.name == "random"}
    used = set()
    for node in nodes:
        if isinstance(node, ast.ImportFrom) and node.module == "random":
            used.update(alias.name for alias in node.names)
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in module_names:
            used.add(node.attr)
    return used - GENERATOR_CLASSES


def test_no_module_uses_the_global_random_generator():
    sources = {path: path.read_text() for package in PACKAGES for path in (TREE / package).rglob("*.py")}
    found = [path for path, source in sources.items() if "random" in source and global_functions(source)]
    assert found == [], "use random.SystemRandom(), or take a Random as an argument"


@pytest.mark.parametrize(
    ("source", "names"),
    [
        ("import random; random.sample([], 0)", {"sample"}),
        ("import random as chance; draw = chance.random", {"random"}),
        ("from random import Random, shuffle", {"shuffle"}),
        ("import random; random.SystemRandom().random()", set()),
    ],
)
def test_global_random_check_detects_each_form_of_import(source, names):
    assert global_functions(source) == names

"""A class name has one meaning, and only one module knows all rooms."""

import ast
import re
from collections import Counter
from importlib.util import resolve_name
from pathlib import Path

import grimp

TREE = Path(__file__).parents[2]
PACKAGES = ("agent", "gossip", "capabilities", "placement")

# Class names that may be defined again, by reason. Each mention allows one more class.
SHARED_NAMES = {
    "the client's form of a value in the agent": "Claim Decision Explanation Found Line NearMiss Runtime Total Vitals",
    "the resources of a node in placement, and the public pool of slots": "Pool",
    "the blocking and the async form": "Client",
    "the agent's error, under the base class of gossip": "UnknownNode",
    "the agent's error, under the base class of placement": "UnknownNode",
    "a node as the protocol runs it, and as an answer shows it; users import both": "Node",
}


def modules(*folders):
    return [path for folder in folders for path in (TREE / folder).rglob("*.py")]


def test_no_class_name_is_defined_twice_without_a_reason():
    source = "".join(path.read_text() for path in modules(*PACKAGES))
    names = re.findall(r"^ *class _?(\w+)[(:]", source, re.MULTILINE)
    assert Counter(names) - Counter(set(names)) == Counter(" ".join(SHARED_NAMES.values()).split())


def test_only_daemon_parts_imports_the_node_cluster_and_net_packages_together():
    """Imports inside functions and imports for types count too."""
    graph = grimp.build_graph("shoal.agent", cache_dir=None)

    def rooms(module):
        known = {module, *graph.find_modules_directly_imported_by(module)}
        return {name.removeprefix("shoal.agent.").partition(".")[0] for name in known}

    found = {module for module in graph.modules if rooms(module) >= {"node", "cluster", "net"}}
    assert found == {"shoal.agent.daemon.parts"}, "move the code into its room, and connect it in daemon/parts.py"


def test_no_test_is_marked_for_a_stage_that_does_not_search_its_folder():
    """To save time, `deploy/test` collects only some folders for these marks."""
    tests = {path.relative_to(TREE / "tests"): path.read_text() for path in modules("tests")}
    for mark, folders in (("long", "compat docs integration property sim system unit"), ("gpu", "system/card")):
        marked = (path for path, text in tests.items() if re.search(rf"\bmark\.{mark}\b", text))
        assert [path for path in marked if not any(map(path.is_relative_to, folders.split()))] == []


def imports_at_run_time(node):
    if isinstance(node, ast.ImportFrom):
        yield node
    elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
        for child in ast.iter_child_nodes(node):
            yield from imports_at_run_time(child)


def source(line, path):
    package = ".".join(("shoal", *path.relative_to(TREE).parent.parts))
    return resolve_name("." * line.level + (line.module or ""), package)


def test_agent_modules_do_not_import_reexported_names_from_the_package_root():
    """The layers contract ignores the lazy imports of `shoal.agent`, so it would miss `from .. import open_agent`."""
    found = {
        alias.name
        for path in modules("agent")
        for line in imports_at_run_time(ast.parse(path.read_text()))
        if source(line, path) == "shoal.agent"
        for alias in line.names
        if not (TREE / "agent" / f"{alias.name}.py").exists()
    }
    assert found == {"__version__"}, "import a name from the module that defines it"

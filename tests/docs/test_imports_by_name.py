"""The import contracts of pyproject.toml also hold for imports by name, as in `lazy_import("...")`."""

import ast
from pathlib import Path

import grimp
import pytest
from importlinter import api
from importlinter.application import use_cases
from importlinter.application.app_config import settings

TREE = Path(__file__).parents[2]
SETTINGS = str(TREE / "pyproject.toml")
PACKAGES = ("agent", "gossip", "capabilities", "placement")

# The late imports that may break a contract, by reason. All others are checked like import statements.
EXCEPTIONS = {
    "a replica runs the agent's query code, and is loaded only by `replica()`": (
        "agent.late_imports -> agent.embedding.replica",
        "agent.client.methods.async_socket_calls -> agent.embedding.replica_state",
        "agent.client.methods.blocking -> agent.embedding.replica_state",
    ),
    "only the method `supervise` loads the supervisor": (
        "agent.client.methods.supervising -> agent.supervision.hosted",
    ),
    "only the method `pool` loads the pool": ("agent.client.methods.supervising -> agent.pool.block",),
    "only `open_local_agent` looks for the agents of other programs": (
        "agent.aio.opening -> agent.embedding.agent_sockets",
    ),
    "the caller has passed an object of shoal.placement, so attrs is loaded already": (
        "agent.client.library_values -> placement.wire.objects",
        "agent.client.requests -> placement.wire.objects",
    ),
    "the client parses requirements and tasks only to join several": (
        "agent.client.conditions -> attrs",
        "agent.client.conditions -> capabilities",
        "agent.client.conditions -> placement",
        "agent.client.start_fallbacks -> capabilities",
    ),
    "only a supervisor with a requirement parses it for its digest": (
        "agent.supervision.stable_digest -> capabilities.requirement.digest",
    ),
    "jobs and supervisors check their placement rules themselves": (
        "agent.client.placement_rules -> placement.wire.requests",
    ),
}
IMPORT_FUNCTIONS = ("lazy_import", "import_module")


def named_modules(path):
    """Yields the line and the module of each import by name in a source file."""
    tree = ast.parse(path.read_text())
    known = {"__name__": name_of(path), "__package__": name_of(path.parent)}
    for node in tree.body:
        if isinstance(node, ast.Assign) and isinstance(node.targets[0], ast.Name):
            known[node.targets[0].id] = text_of(node.value, known)
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and ast.unparse(node.func) in IMPORT_FUNCTIONS:
            module = text_of(node.args[0], known)
            if module:
                yield node.lineno, module
            else:  # the tables of calls and commands compute their names for `import_module`
                assert node.func.id == "import_module", f"{path}:{node.lineno}: pass a constant to lazy_import()"


def text_of(node, known):
    """Returns the value of a text that consists of literals and known constants; otherwise None."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    if isinstance(node, ast.Name):
        return known.get(node.id)
    if isinstance(node, ast.FormattedValue):
        return text_of(node.value, known)
    if isinstance(node, ast.JoinedStr):
        parts = [text_of(part, known) for part in node.values]
        if None not in parts:
            return "".join(parts)
    return None


def name_of(path):
    return ".".join(("shoal", *path.relative_to(TREE).with_suffix("").parts)).removesuffix(".__init__")


@pytest.fixture(scope="module")
def late_imports():
    """Maps the importing and the imported module of each import by name to its line."""
    paths = [path for package in PACKAGES for path in (TREE / package).rglob("*.py")]
    paths = [path for path in paths if any(name in path.read_text() for name in IMPORT_FUNCTIONS)]
    return {(name_of(path), module): line for path in paths for line, module in named_modules(path)}


def excepted():
    pairs = [pair.split(" -> ") for listed in EXCEPTIONS.values() for pair in listed]
    return {(f"shoal.{importer}", f"shoal.{module}".replace("shoal.attrs", "attrs")) for importer, module in pairs}


def test_each_import_contract_exception_matches_an_existing_lazy_import(late_imports):
    assert excepted() - set(late_imports) == set()


def test_lazy_imports_name_existing_modules_and_obey_the_import_contracts(late_imports, monkeypatch):
    roots = api.read_configuration(SETTINGS)["session_options"]["root_packages"]
    graph = grimp.build_graph(*roots, include_external_packages=True, cache_dir=None)
    assert [module for _, module in late_imports if module.startswith("shoal.") and module not in graph.modules] == []

    for (importer, module), line in late_imports.items():
        if (importer, module) in excepted() or importer not in graph.modules:  # Hydra's launcher is in no package
            continue
        imported = module
        if not module.startswith("shoal."):  # the graph has one entry for each library
            imported = module.partition(".")[0]
        graph.add_import(importer=importer, imported=imported, line_number=line, line_contents=module)
    monkeypatch.setattr(settings.GRAPH_BUILDER, "build", lambda **_: graph)
    assert use_cases.lint_imports(SETTINGS, cache_dir=None, no_logo=True), "see the output"

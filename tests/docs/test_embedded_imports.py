"""Programs that are embedded in strings import only names that exist.

No linter reads such a program, and many of them run only in `big` tests. A rename would otherwise break them unnoticed.
Only the form `from shoal... import a, b` on one line is checked, not names in parentheses or `import shoal...`.
"""

import ast
import importlib
import importlib.util
import re
from pathlib import Path

TREE = Path(__file__).parents[2]
IMPORT = re.compile(r"\bfrom (shoal(?:\.\w+)*) import (\w+(?: as \w+)?(?:, \w+(?: as \w+)?)*)")
# The programs in tests/compat run under an earlier release, and the adapters need libraries that may not be installed.
SKIPPED_FOLDER = TREE / "tests" / "compat"
SKIPPED_PACKAGE = "shoal.agent.integrations"
# This file's program has a typo on purpose, which the type checker must report.
DELIBERATE = {"tests/docs/test_public_types.py": ["shoal.Clinet"]}


def exists(module_name, name):
    try:
        module = importlib.import_module(module_name)
        return hasattr(module, name) or importlib.util.find_spec(f"{module_name}.{name}") is not None
    except ModuleNotFoundError:
        return False


def broken_imports(source):
    """Returns the names that the strings in this Python source import from shoal, but that shoal lacks."""
    if "from shoal" not in source:
        return []
    strings = (node.value for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Constant))
    imports = (found for text in strings if isinstance(text, str) for found in IMPORT.findall(text))
    return [
        f"{module_name}.{name}"
        for module_name, names in imports
        if not module_name.startswith(SKIPPED_PACKAGE)
        for name in re.findall(r"(?:^|, )(\w+)", names)
        if not exists(module_name, name)
    ]


def test_programs_in_strings_import_only_existing_names():
    paths = [path for folder in ("agent", "tests") for path in (TREE / folder).rglob("*.py")]
    paths = [path for path in paths if SKIPPED_FOLDER not in path.parents and path != Path(__file__)]
    broken = {path.relative_to(TREE).as_posix(): broken_imports(path.read_text(encoding="utf-8")) for path in paths}
    assert {path: names for path, names in broken.items() if names} == DELIBERATE


def test_check_reports_a_missing_name_and_a_missing_module():
    source = 'PROGRAM = "from shoal.agent import Client, Klient; from shoal.agent.nowhere import thing"'
    assert broken_imports(source) == ["shoal.agent.Klient", "shoal.agent.nowhere.thing"]

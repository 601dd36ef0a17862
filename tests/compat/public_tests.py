"""Cuts a release's tests down to those that use only public interfaces. It runs under that release.

    python tests/compat/public_tests.py TREE <FACTS

A statement of a module, or a method, is internal if it, or a program in one of its strings:

- imports from shoal what the release's `surface.txt` does not list. A listed object that is imported by an inner path
  is public, and its import is rewritten;
- names a private attribute of shoal;
- stands in a file that names `pyproject.toml` or a script of `deploy/`, and so tests the repository; or
- uses a fixture, helper, method or script of the tests that is internal, a helper of the unit tests, or a bench.

These are deleted, and what remains is unchanged. A method is known only by its name, so in doubt a test is left out.
"""

import ast
import functools
import json
import re
import sys
from pathlib import Path

import surface

_FROM = re.compile(r"from (shoal[\w.]*) import (\([^)]*\)|\w+(?: as \w+)?(?:, \w+(?: as \w+)?)*)")
_DOTTED = re.compile(r"(?<!from )\bshoal\.(?:agent|capabilities|gossip|placement)[\w.]*\w")
# Fixtures load these only to start agents sooner.
_PRELOADED = ("shoal.agent.cli.entry", "shoal.agent.daemon.process", "shoal.agent.api.calls.nodes")
_PRIVATE = re.compile(r"(?:^|[\w)\]]\.)(_[a-zA-Z]\w*)")
_OF_PYTHON = frozenset({"_asdict", "_exit", "_make", "_replace"})
_TOOLING = re.compile(r"pyproject\.toml|\bdeploy/[a-z-]+(?![\w.-])")
# Many fixtures borrow this function to write a seed. They get one of their own.
_BORROWED = "from shoal.gossip.values.address import address_text", "address_text = '{0[0]}:{0[1]}'.format"
_FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)


class PublicNames:
    def __init__(self, facts):
        names = {fact.split()[1] for fact in facts if fact.startswith("name ")}
        names |= {f"shoal.agent.errors.{fact.split()[1]}" for fact in facts if fact.startswith("error ")}
        names |= {fact.split()[1] for fact in facts if fact.startswith("program ")}
        self._paths = names | {name.rpartition(".")[0] for name in names}
        self._modules = [f"shoal.{name}" for name in surface.MODULES + surface.LATER_MODULES + surface.INTEGRATIONS]

    def __contains__(self, path):
        return path in self._paths

    def rewritten(self, source):
        """Returns the source with a statement for each imported name, and with the public path if it has one."""

        def one_by_one(found):
            names = [each.strip() for each in found[2].strip("()").split(",") if each.strip()]
            return "; ".join(f"from {self._home(found[1], name.split()[0])} import {name}" for name in names)

        return _FROM.sub(one_by_one, source).replace(*_BORROWED)

    def _home(self, module, name):
        homes = [] if f"{module}.{name}" in self else [each for each in self._modules if f"{each}.{name}" in self]
        same = (
            each for each in homes if getattr(surface.load(each), name) is getattr(surface.load(module), name, None)
        )
        return next(same, module)


@functools.cache
def _private_names_of_shoal():
    files = Path(surface.shoal.agent.__file__).parents[1].rglob("*.py")
    return {name for file in files for name in re.findall(r"(?:def |self\.|\n)(_[a-zA-Z]\w*)", file.read_text())}


class Part:
    """A statement of a module, or a method, with all that it mentions. `internal`: one such thing that it uses."""

    def __init__(self, node, owner=None):
        self.node, self.owner, self.internal = node, owner, ""
        self.methods = []
        nodes = [*ast.walk(node)]
        if isinstance(node, ast.ClassDef):
            # The class cannot do without `__init__` and its like.
            plain = [each for each in node.body if isinstance(each, _FUNCTIONS) and not each.name.startswith("__")]
            self.methods = [Part(each, self) for each in plain]
            theirs = {id(each) for method in plain for each in ast.walk(method)}
            nodes = [each for each in nodes if id(each) not in theirs]
        docstrings = {id(each.value) for each in nodes if isinstance(each, ast.Expr)}
        self.nodes = [each for each in nodes if not (isinstance(each, ast.Constant) and id(each) in docstrings)]
        self.strings = [each.value for each in self._all(ast.Constant) if isinstance(each.value, str)]
        self.attributes = {each.attr for each in self._all(ast.Attribute)}
        self.names = {each.id for each in self._all(ast.Name)}
        self.imports = [
            (getattr(each, "module", None), alias.name)
            for each in self._all((ast.Import, ast.ImportFrom))
            for alias in each.names
        ]
        self.decorators = " ".join(map(ast.unparse, getattr(node, "decorator_list", ())))
        self.is_test = isinstance(node, _FUNCTIONS) and node.name.startswith("test_")
        takes_fixtures = self.is_test or "fixture" in self.decorators
        self.fixtures = {each.arg for each in node.args.args} if takes_fixtures else set()
        for call in self._all(ast.Call):
            if getattr(call.func, "attr", "") in ("usefixtures", "getfixturevalue"):
                self.fixtures.update(self.strings)

    def _all(self, kinds):
        return [each for each in self.nodes if isinstance(each, kinds)]

    @functools.cached_property
    def defined(self):
        if isinstance(self.node, (*_FUNCTIONS, ast.ClassDef)):
            return {self.node.name}
        stored = {each.id for each in self._all(ast.Name) if isinstance(each.ctx, ast.Store)}
        return stored | {each.asname or each.name.partition(".")[0] for each in self._all(ast.alias)}

    def paths_of_shoal(self):
        yield from (
            f"{module}.{name}" if module else name
            for module, name in self.imports
            if (module or name).startswith("shoal")
        )
        for text in self.strings:
            yield from (f"{module}.{name.split()[0]}" for module, name in _FROM.findall(text))
            yield from (path for path in _DOTTED.findall(text) if path not in _PRELOADED)

    def private_names(self):
        in_strings = {name for text in self.strings for name in _PRIVATE.findall(text)}
        return (self.attributes | in_strings) & _private_names_of_shoal() - _OF_PYTHON

    @functools.cached_property
    def own_attributes(self):
        stored = {each.attr for each in self._all(ast.Attribute) if getattr(each.value, "id", "") == "self"}
        return stored | self.defined


class Module:
    def __init__(self, path, public):
        self.path = path
        self.syntax = ast.parse(public.rewritten(path.read_text()))
        self.statements = [Part(node) for node in self.syntax.body]
        self.parts = [*self.statements, *(method for each in self.statements for method in each.methods)]
        self.conftests = []  # the nearest first
        self.helpers = set()  # the modules whose objects can reach this one

    def internal_names(self):
        return {name: part.internal for part in self.statements if part.internal for name in part.defined}

    def cut(self):
        for part in self.parts:
            if part.internal:
                body = part.owner.node.body if part.owner else self.syntax.body
                body[body.index(part.node)] = ast.Pass()
        self.path.write_text(ast.unparse(self.syntax) + "\n")


def _link(module, modules):
    folders = module.path.parents
    module.conftests = [each for folder in folders for each in modules if each.path == folder / "conftest.py"]
    waiting = [module, *module.conftests]
    while waiting:
        if (found := waiting.pop()) not in module.helpers:
            module.helpers.add(found)
            stems = {(source or name).rpartition(".")[2] for part in found.parts for source, name in part.imports}
            waiting += [each for each in modules if each.path.stem in stems - {"conftest"}]


def _own_reasons(part, public, of_tests):
    yield from (path for path in part.paths_of_shoal() if path not in public)
    yield from (f".{name}" for name in part.private_names() - of_tests)
    yield from (text for text in part.strings if text.startswith("bench/"))
    yield from (source for source, _ in part.imports if source and source.startswith("tests.unit."))


def _spread(module, scripts):
    """Marks the parts of a module that use an internal part. Returns True if it has found any."""
    own, helpers, methods = module.internal_names(), {}, {}
    for helper in module.helpers:
        helpers.setdefault(helper.path.stem, {}).update(helper.internal_names())
        of_public_classes = (method for part in helper.statements if not part.internal for method in part.methods)
        methods |= {method.node.name: method.internal for method in of_public_classes if method.internal}
    fixtures = {
        part.node.name: part
        for each in (*reversed(module.conftests), module)
        for part in each.statements
        if "fixture" in part.decorators
    }

    def reasons(part):
        if part.is_test:
            yield own.get("pytestmark")
            yield from (each.internal for each in fixtures.values() if "autouse" in each.decorators)
        yield part.owner and part.owner.internal
        yield from map(own.get, part.names - part.fixtures)
        yield from map(methods.get, part.attributes)
        yield from (fixtures[name].internal for name in part.fixtures & fixtures.keys())
        yield from (helpers.get((source or "").rpartition(".")[2], {}).get(name) for source, name in part.imports)
        yield from (helpers[stem].get(name) for stem in part.names & helpers.keys() for name in part.attributes)
        suffix = ".py" if "import_module" in part.attributes else ""
        # A fixture may list files of tests by name. Such a file counts as a script only where it is loaded.
        loads_file = "spec_from_file_location" in part.attributes
        for name in (text.rpartition("/")[2] + suffix for text in part.strings):
            if loads_file or not name.startswith("test_"):
                yield scripts.get(name)

    clean = [part for part in module.parts if not part.internal]
    for part in clean:
        part.internal = min(filter(None, reasons(part)), default="")
    return any(part.internal for part in clean)


def cut(tree, public):
    """Rewrites the tests in a copy of a release's tree. Returns for each test function why it is internal, or ""."""
    # `pages` reads the release's manual, whose examples are programs of that release.
    modules = [Module(path, public) for path in sorted(tree.glob("tests/**/*.py")) if path.name != "pages.py"]
    for module in modules:
        _link(module, modules)
        of_tests = {name for helper in module.helpers for part in helper.parts for name in part.own_attributes}
        tooling = [found for part in module.parts for text in part.strings for found in _TOOLING.findall(text)]
        for part in module.parts:
            part.internal = min([*_own_reasons(part, public, of_tests), *tooling], default="")
    is_spreading = True
    while is_spreading:
        scripts = {each.path.name: part.internal for each in modules for part in each.parts if part.internal}
        is_spreading = sum(_spread(module, scripts) for module in modules)
    for module in modules:
        module.cut()
    return {
        f"{module.path.relative_to(tree)}::{part.node.name}": part.internal
        for module in modules
        for part in module.parts
        if part.is_test
    }


if __name__ == "__main__":
    json.dump(cut(Path(sys.argv[1]), PublicNames(sys.stdin.read().splitlines())), sys.stdout)

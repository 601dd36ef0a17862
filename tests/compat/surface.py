"""Lists what the importable shoal offers to programs, one fact a line. It runs under each release.

name shoal.agent.Client.find                          a public name
call shoal.agent.Client.find(limit=, *, labels=)      its parameters; `=` marks an optional one
error NoMatch no_match 3                              an error's kind and exit code
flag place --rank=  |  choice place --rank exact      the command line; `=` marks a value
argument find limit  |  required show node            the calls of the socket
route GET /v1/members  |  setting gossip.bind
openapi claim ttl_s                                   an argument that generated clients have
parameter submitit max_running                        what a plug-in lets its user set
"""

import dis
import enum
import importlib
import importlib.util
import inspect
import re
import runpy
import sys
from inspect import Parameter
from pathlib import Path
from unittest import mock

import shoal.agent
from shoal.agent import errors

# The first release has no packages below `agent`.
IS_FLAT = not Path(shoal.agent.__file__).with_name("api").is_dir()
MODULES = ("agent", "agent.client", "capabilities", "gossip", "placement")
LATER_MODULES = ("agent.aio", "agent.client.values", "agent.cli")
INTEGRATIONS = tuple(f"agent.integrations.{name}" for name in ("dask", "ray", "submitit", "thespian"))
# The first two releases have no integrations, and the third has no plug-ins.
HAS_PLUGINS = Path(shoal.agent.__file__).with_name("integrations").joinpath("submitit.py").exists()


def load(name):
    """Imports a module. Ray is too large to be installed for this, so its integration gets a stand-in."""
    if name != "shoal.agent.integrations.ray" or name in sys.modules:
        return importlib.import_module(name)
    spec = importlib.util.find_spec(name)
    module = importlib.util.module_from_spec(spec)
    importlib.import_module("shoal.agent.integrations.adoption")  # `patch.dict` drops what is imported under it
    with mock.patch.dict(sys.modules, dict.fromkeys(("ray", "ray.util.scheduling_strategies"), mock.MagicMock())):
        spec.loader.exec_module(module)
    return module


def plugin_facts():
    if not HAS_PLUGINS:
        return
    executor = load("shoal.agent.integrations.submitit").ShoalExecutor
    yield from (f"parameter submitit {name}" for name in sorted(executor._valid_parameters()))
    folder = Path(shoal.agent.__file__).with_name("integrations")
    launcher = runpy.run_path(str(folder / "hydra_plugins" / "shoal_launcher.py"))
    yield from (f"parameter hydra {name}" for name in launcher["_DEFAULTS"])
    if (folder / "ray_cluster.py").exists():
        yield "program shoal.agent.integrations.ray_cluster"


def python_facts():
    seen = set()
    for name in MODULES if IS_FLAT else MODULES + LATER_MODULES + (INTEGRATIONS if HAS_PLUGINS else ()):
        module = load(f"shoal.{name}")
        for member in module.__all__:
            yield from _facts_of(f"shoal.{name}.{member}", getattr(module, member), seen)
    if IS_FLAT:  # `open_agent` returns it
        yield from _facts_of(
            "shoal.agent.EmbeddedAgent", importlib.import_module("shoal.agent.embed").EmbeddedAgent, seen
        )


def error_facts():
    for name, kind in vars(errors).items():
        if isinstance(kind, type) and issubclass(kind, errors.ShoalError) and not name.startswith("_"):
            yield f"error {name} {kind.kind} {kind.exit_code}"


def _facts_of(path, value, seen):
    yield f"name {path}"
    if not callable(value) or not getattr(value, "__module__", "").startswith("shoal") or id(value) in seen:
        return
    seen.add(id(value))
    if not (isinstance(value, type) and issubclass(value, enum.Enum)) and (text := signature_text(value)):
        yield f"call {path}{text}"
    if isinstance(value, type):
        own = [base for base in value.__mro__ if base.__module__.startswith("shoal")]
        names = {name for base in own for name in (*vars(base), *getattr(base, "__members__", ()))}
        names |= attributes_of(value)
        for name in sorted(name for name in names if not name.startswith("_")):
            yield f"name {path}.{name}"
            if (
                callable(member := getattr(value, name, None))
                and inspect.isroutine(member)
                and (text := signature_text(member))
            ):
                yield f"call {path}.{name}{text}"


def attributes_of(kind):
    """Returns the attributes that the constructors of a class set or declare. The class itself does not have them."""
    own = [base for base in getattr(kind, "__mro__", ()) if base.__module__.startswith("shoal")]
    codes = [getattr(inspect.unwrap(base.__init__), "__code__", None) for base in own]
    stored = {
        step.argval for code in codes if code for step in dis.get_instructions(code) if step.opname == "STORE_ATTR"
    }
    return stored | {name for base in own for name in inspect.get_annotations(base)}


def signature_text(function):
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:
        return None
    bare = [
        each.replace(annotation=Parameter.empty, default=each.default if each.default is Parameter.empty else ...)
        for each in parameters
    ]
    return re.sub("=Ellipsis", "=", str(inspect.Signature(bare)))


def command_facts():
    for name, parser in _parsers():
        yield f"command {name}"
        for action in parser._actions:
            for word in action.option_strings:
                yield f"flag {name} {word}{'' if action.nargs == 0 else '='}"
            for choice in action.choices or ():
                yield f"choice {name} {(action.option_strings or [action.dest])[-1]} {choice}"
        for position, _ in enumerate(action for action in parser._actions if not action.option_strings):
            yield f"positional {name} {position + 1}"


def _parsers():
    if IS_FLAT:
        for name, (module, about) in importlib.import_module("shoal.agent.cli").COMMANDS.items():
            yield name, importlib.import_module(f"shoal.agent.{module}").COMMANDS[name].parser(name, about)
    else:
        from shoal.agent.cli.command import command_of
        from shoal.agent.cli.table import COMMANDS

        yield from ((name, command_of(name).parser(name)) for name in COMMANDS)


def api_facts():
    if IS_FLAT:
        from shoal.agent.calls import CALLS as calls  # noqa: N811
        from shoal.agent.config import SETTINGS
    else:
        from shoal.agent.api.calls import table
        from shoal.agent.api.http.routes import Routes
        from shoal.agent.config.settings import SETTINGS

        calls = [table._import_call_handler(name) for names in table.MODULES.values() for name in names]
        yield from (f"route {route.method} {route.path}" for route in Routes(calls).routes)
        yield from _openapi_facts(Routes(calls).routes)
    for call in calls:
        yield f"request {call.name}"
        for argument in call.arguments:
            yield f"argument {call.name} {argument.name}"
            if type(argument.default) is object:
                yield f"required {call.name} {argument.name}"
    yield from (f"setting {section}.{key}" for section, keys in SETTINGS.items() for key in keys)


def _openapi_facts(routes):
    from shoal.agent.api.http.openapi import document

    for path in document(routes)["paths"].values():
        for operation in path.values():
            names = [parameter["name"] for parameter in operation.get("parameters", ())]
            if body := operation.get("requestBody"):
                names += body["content"]["application/json"]["schema"]["properties"]
            yield from (f"openapi {operation['operationId']} {name}" for name in names)


if __name__ == "__main__":
    print(*dict.fromkeys((*python_facts(), *error_facts(), *command_facts(), *api_facts(), *plugin_facts())), sep="\n")

"""Generates the tables of calls, errors, routes, settings, metrics and timings."""

import inspect
import json
from typing import Any

import attrs
from pages import table


def _first_line(thing: object) -> str:
    """Returns the first sentence of a docstring as one line."""
    return " ".join((inspect.getdoc(thing) or "").split("\n\n")[0].split())


def calls() -> str:
    """Lists the calls of the local API."""
    from shoal.agent.api.arguments import _REQUIRED
    from shoal.agent.api.calls.table import api_for
    from shoal.agent.api.http.openapi import documented_arguments
    from shoal.agent.client.answer_shapes import answer_schema

    def fields(schema: Any) -> list[str]:
        return [*schema.get("properties", ()), *(name for each in schema.get("anyOf", ()) for name in fields(each))]

    def arguments(call: Any) -> str:
        shown = documented_arguments(call)
        return ", ".join(f"`{a.name}`" if a.default is _REQUIRED else f"[`{a.name}`]" for a in shown)

    rows = [
        (
            f"`{call.name}`",
            type(call).__name__.lower(),
            call.level.name.lower(),
            arguments(call),
            _first_line(call.run),
        )
        for call in api_for(None).calls
    ]
    answers = [
        (f"`{call.name}`", ", ".join(f"`{name}`" for name in dict.fromkeys(fields(answer_schema(call.name)))))
        for call in api_for(None).calls
    ]
    about = table(("call", "kind", "level", "arguments", "what it does"), rows)
    return f"{about}\n\n{table(('call', 'fields of the answer'), answers)}"


def errors() -> str:
    """Lists the kinds of errors, with the exit code of the command line and the HTTP status."""
    from shoal.agent.api.http.faults import status_of
    from shoal.agent.errors import ShoalError

    kinds = sorted(ShoalError.by_kind.items(), key=lambda item: (item[1].exit_code, item[0]))
    rows = [(f"`{k}`", str(c.exit_code), str(int(status_of(c))), _first_line(c)) for k, c in kinds]
    return table(("kind", "exit code", "HTTP", "meaning"), rows)


def routes() -> str:
    """Lists the HTTP paths, with their methods and calls."""
    from shoal.agent.api.calls.table import api_for
    from shoal.agent.api.http.routes import Routes

    found: dict[tuple[str, str, str], list[str]] = {}
    for route in Routes(api_for(None).calls).routes:
        found.setdefault((route.path, route.call.name, route.call.level.name.lower()), []).append(route.method)
    rows = [(f"`{path}`", ", ".join(methods), f"`{call}`", level) for (path, call, level), methods in found.items()]
    return table(("path", "methods", "call", "level"), rows)


def openapi() -> str:
    """Returns the OpenAPI document that an agent serves, with a line for each path and each schema."""
    from shoal.agent.api.calls.table import api_for
    from shoal.agent.api.http.openapi import document
    from shoal.agent.api.http.routes import Routes

    def lines(value: Any, depth: int) -> str:
        if depth == 0 or not isinstance(value, dict):
            return json.dumps(value)
        items = (f"{json.dumps(key)}: {lines(item, depth - (key != 'components'))}" for key, item in value.items())
        return "{\n" + ",\n".join(items) + "\n}"

    return lines(document(Routes(api_for(None).calls).routes), 2) + "\n"


def settings() -> str:
    """Lists the settings, with their defaults and flags."""
    from shoal.agent.config.config import Config
    from shoal.agent.config.settings import SETTINGS, flag_of
    from shoal.agent.config.values import plain_value

    default = Config(api=attrs.evolve(Config().api, socket=""))

    def shown(section: str, key: str) -> str:
        value = default.written(section, key)
        if (section, key) in {("api", "socket"), ("api", "http_socket")}:
            return "see below"
        plain = plain_value(value)
        return f"`{json.dumps(plain)}`" if plain not in ("", None, []) else ""

    rows = [
        (f"`{section}.{key}`", shown(section, key), f"`{flag_of(section, key)}`", setting.help)
        for section, keys in SETTINGS.items()
        for key, setting in keys.items()
    ]
    return table(("setting", "default", "flag of `shoal run`", "meaning"), rows)


def metrics() -> str:
    """Lists the metrics, with their kinds and labels."""
    from shoal.agent.api.http import api_metrics
    from shoal.agent.daemon import capacity_metrics
    from shoal.agent.daemon import metrics as of_parts

    rows = [
        (f"`{metric.name}`", str(metric.kind), ", ".join(f"`{label}`" for label in metric.labels), metric.help)
        for metric in (*capacity_metrics.METRICS, *of_parts.METRICS, *api_metrics.METRICS)
    ]
    return table(("metric", "kind", "labels", "meaning"), rows)


def timings() -> str:
    """Lists the timings of the three gossip profiles."""
    from shoal.gossip.values.settings import Settings

    profiles = [Settings.lan(), Settings.wan(), Settings.local()]
    names = [field.name for field in attrs.fields(Settings) if field.name != "cluster"]
    rows = [(f"`{name}`", *(json.dumps(getattr(each, name)).removesuffix(".0") for each in profiles)) for name in names]
    return table(("setting", "lan", "wan", "local"), rows)

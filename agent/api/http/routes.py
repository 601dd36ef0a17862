"""The HTTP paths of the calls. The path is made from the name of the call, except for a few.

Queries, streams, and commands that change nothing use GET, with arguments in the query string. Commands, and queries
with arguments, also use POST, with arguments as JSON. So a new call automatically has a path and an entry in the
OpenAPI document.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from http import HTTPStatus

import attrs

from ....capabilities.values.errors import nearest
from ...errors import UnknownCall, UsageError
from ..registry import Call, Stream
from .faults import HttpFault

VERSION = "v1"
GET, POST, DELETE = "GET", "POST", "DELETE"

# Calls whose path differs from their name: method and path below /v1. A part in braces is an argument.
_SPECIAL: Mapping[str, tuple[str, str]] = {
    "show": (GET, "nodes/{node}"),
    "labels_list": (GET, "labels"),
    "labels_set": (POST, "labels"),
    "labels_unset": (DELETE, "labels/{keys}"),
    "keys_list": (GET, "keys"),
    "keys_install": (POST, "keys/install"),
    "keys_rotate": (POST, "keys/rotate"),
    "keys_use": (POST, "keys/use"),
    "keys_remove": (POST, "keys/remove"),
}


@attrs.frozen
class Route:
    """One method of one path, and its call. `parts`: the parts of the path after the version."""

    method: str
    parts: tuple[str, ...]
    call: Call

    @property
    def path(self) -> str:
        return f"/{VERSION}/" + "/".join(self.parts)

    def arguments(self, parts: Sequence[str]) -> dict[str, str] | None:
        """Returns the arguments in a path; None if the path does not match."""
        if len(parts) != len(self.parts):
            return None
        found: dict[str, str] = {}
        for pattern, part in zip(self.parts, parts, strict=True):
            if pattern.startswith("{") and part:
                found[pattern[1:-1]] = part
            elif pattern != part:
                return None
        return found


class Routes:
    """The routes of all calls."""

    def __init__(self, calls: Iterable[Call]) -> None:
        self.routes: tuple[Route, ...] = tuple(route for call in calls for route in _routes(call))

    def find(self, method: str, path: Sequence[str]) -> tuple[Route, dict[str, str]]:
        """Returns the route of a request, and the arguments in its path. HEAD is handled like GET.

        Raises:
            HttpFault: there is no such path, or not with this method.
        """
        wanted = GET if method == "HEAD" else method
        methods = self.methods(path)
        for route in self.routes:
            if route.method == wanted and (found := route.arguments(path[1:])) is not None:
                return route, found
        raise no_such_method(method, methods)

    def methods(self, path: Sequence[str]) -> list[str]:
        """Returns the methods of a path. Raises HttpFault when there is no such path."""
        found = [route.method for route in self.routes if route.arguments(path[1:]) is not None]
        if path[:1] != (VERSION,) or not found:
            raise no_such_path(path, self.paths)
        return found

    @property
    def paths(self) -> list[str]:
        return sorted({route.path for route in self.routes})


def no_such_path(path: Sequence[str], paths: Iterable[str]) -> HttpFault:
    given = ("/" + "/".join(path))[:200]
    close = nearest(given, paths)
    hint = f"did you mean {close}?" if close else "see /v1/openapi.json for the paths"
    return HttpFault(HTTPStatus.NOT_FOUND, UnknownCall(f"there is no path {given!r}", hint=hint))


def no_such_method(method: str, methods: Iterable[str]) -> HttpFault:
    allowed = allow(methods)
    error = UsageError(f"this path does not support the method {method[:20]}", hint=f"supported methods: {allowed}")
    return HttpFault(HTTPStatus.METHOD_NOT_ALLOWED, error, {"allow": allowed})


def allow(methods: Iterable[str]) -> str:
    """Returns the value of `Allow` for these methods."""
    found = dict.fromkeys(methods)
    return ", ".join((*found, *(("HEAD",) if GET in found else ()), "OPTIONS"))


def _routes(call: Call) -> Iterable[Route]:
    if call.name in _SPECIAL:
        method, path = _SPECIAL[call.name]
        return (Route(method, tuple(path.split("/")), call),)
    parts = (call.name.replace("_", "-"),)
    if call.writes:
        return (Route(POST, parts, call),)
    methods = (GET, POST) if call.arguments and not isinstance(call, Stream) else (GET,)
    return (Route(method, parts, call) for method in methods)

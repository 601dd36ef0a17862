"""Finds the call or document for an HTTP request, without using a socket.

`connection` calls `HttpDispatch.route` for each request.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Any

import attrs
import trio

from ....capabilities.values.checks import text
from ...cluster.scrape_targets import worker_scrape_targets
from ...errors import UnknownCall
from ..arguments import Argument, check_arguments
from ..node_maps import WORKER_NAME
from ..registry import Api, Call, Command
from .bodies import JSON, json_line
from .documents import HttpResponse, metrics, readiness, status_page
from .message import HttpRequest
from .openapi import DEADLINE, document
from .origin import check_origin
from .query_text import from_body, from_query, merge_arguments
from .routes import GET, Routes, allow, no_such_method

_Document = HttpResponse | Awaitable[HttpResponse]
_MakeDocument = Callable[[HttpRequest], _Document]
_USER = Argument("user", text(256), default=None)


@attrs.frozen
class RoutedCall:
    """The call of a request, with unchecked arguments. `deadline`: in trio's time; only commands have one."""

    call: Call
    arguments: Mapping[str, Any]
    deadline: float


class HttpDispatch:
    """Routes HTTP requests to one `Api`. `loopback`: requests come by TCP, where every local user can connect."""

    def __init__(self, api: Api, *, loopback: bool) -> None:
        self.api = api
        self._loopback = loopback
        self._routes = Routes(api.calls)
        self._documents = _monitoring_documents(api)
        self._documents["v1", "openapi.json"] = lambda _: self._openapi
        if loopback:  # the status page is only for browsers, which use TCP
            self._documents["",] = lambda _: status_page()

    @functools.cached_property
    def _openapi(self) -> HttpResponse:
        return HttpResponse(json_line(document(self._routes.routes)), JSON)

    def route(self, request: HttpRequest) -> RoutedCall | _Document:
        """Returns the call or document of a request.

        Raises:
            HttpFault, ShoalError: the origin, path, method or form of the arguments is refused.
        """
        check_origin(request.authority, request.headers, loopback=self._loopback)
        make = self._documents.get(request.path)
        if make is not None:
            return _document(make, request)
        if request.method == "OPTIONS":
            return _options(self._routes.matches(request.path))
        return self._call(request)

    def _call(self, request: HttpRequest) -> RoutedCall:
        route, in_path = self._routes.find(request.method, request.path)
        call, deadline = route.call, math.inf
        pairs = request.query
        if isinstance(call, Command):
            deadline = _deadline([pair for pair in pairs if pair[0] == DEADLINE.name])
            pairs = tuple(pair for pair in pairs if pair[0] != DEADLINE.name)
        arguments = merge_arguments(from_query(call.arguments, pairs), from_query(call.arguments, in_path.items()))
        if request.body:
            arguments = merge_arguments(from_body(request.body, request.headers.get("content-type", "")), arguments)
        if (token := request.headers.get("last-event-id")) and route.can_resume:
            # A browser reconnects to the same URL, so its `resume` is older than the header.
            arguments["resume"] = token
        return RoutedCall(call, arguments, deadline)


class MonitoringDispatch:
    """Routes the requests on the port of `api.metrics`. Any machine can reach it, so it has no calls."""

    def __init__(self, api: Api) -> None:
        self.api = api
        self._documents = _monitoring_documents(api)

    def route(self, request: HttpRequest) -> _Document:
        """Returns the document of a request. Raises HttpFault or UnknownCall."""
        check_origin(request.authority, request.headers, loopback=False)
        make = self._documents.get(request.path)
        if make is None:
            served = ", ".join("/" + "/".join(path) for path in self._documents)
            raise UnknownCall(f"this port serves only {served}", hint="the API and the page are at api.http")
        return _document(make, request)


def _monitoring_documents(api: Api) -> dict[tuple[str, ...], _MakeDocument]:
    return {
        ("metrics",): lambda request: metrics(api, request.headers.get("accept", "")),
        ("healthz",): lambda _: HttpResponse(b"ok\n"),
        ("readyz",): lambda _: readiness(api.agent),
        ("targets",): lambda _: HttpResponse(json_line(api.agent.scrape_targets()), JSON),
        ("targets", "workers"): lambda request: _worker_targets(api, request),
    }


def _worker_targets(api: Api, request: HttpRequest) -> HttpResponse:
    agent, declared = api.agent, (WORKER_NAME, _USER)
    asked = check_arguments(declared, from_query(declared, request.query))
    listed = agent.saved_workers.list_workers(agent.view, asked["name"], agent.now()).workers
    workers = (worker for worker in listed if asked["user"] in (None, worker.user))
    return HttpResponse(json_line(worker_scrape_targets(workers, agent.view)), JSON)


def _document(make: _MakeDocument, request: HttpRequest) -> _Document:
    if request.method not in (GET, "HEAD", "OPTIONS"):
        raise no_such_method(request.method, [GET])
    return _options([GET]) if request.method == "OPTIONS" else make(request)


def _deadline(given: Sequence[tuple[str, str]]) -> float:
    """Returns trio's time for the `deadline_ms` query parameter. Raises BadArgument if the value is invalid."""
    checked = check_arguments((DEADLINE,), from_query((DEADLINE,), given))
    return trio.current_time() + checked[DEADLINE.name] / 1000


def _options(methods: Iterable[str]) -> HttpResponse:
    return HttpResponse(b"", headers={"allow": allow(methods)})

"""Finds the call or document for an HTTP request, without using a socket."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Any

import attrs
import trio

from ..arguments import check_arguments
from ..metrics.exposition import OPENMETRICS, wants_openmetrics, written
from ..metrics.exposition import TEXT as PROMETHEUS
from ..metrics.metric import read_all
from ..registry import Api, Call, Command, Stream
from .api_metrics import METRICS
from .bodies import JSON, text_of
from .health import why_not_ready
from .message import HttpRequest
from .openapi import DEADLINE, document
from .origin import check_origin
from .page import MEDIA_TYPE, headers, page
from .query_text import from_body, from_query, joined
from .routes import GET, Routes, allow, no_such_method

TEXT = "text/plain; charset=utf-8"
# The header in which a client of server-sent events sends its last token, and the stream argument that gets it.
_LAST_EVENT_ID, _RESUME = "last-event-id", "resume"


@attrs.frozen
class RoutedCall:
    """The call of a request, with unchecked arguments and the deadline of the caller."""

    call: Call
    arguments: Mapping[str, Any]
    scope: trio.CancelScope


@attrs.frozen(kw_only=True)
class StaticAnswer:
    """A complete HTTP response that needs no API call, such as the status page, a health check or the metrics."""

    body: bytes
    media_type: str
    status: HTTPStatus = HTTPStatus.OK
    extra: Mapping[str, str] = attrs.field(factory=dict[str, str])

    @property
    def headers(self) -> dict[str, str]:
        return {"content-type": self.media_type, **self.extra}


class HttpDispatch:
    """Routes HTTP requests to one `Api`. `loopback`: requests come by TCP, where every local user can connect."""

    def __init__(self, api: Api, *, loopback: bool) -> None:
        self.api = api
        self._loopback = loopback
        self._routes = Routes(api.calls)
        self._openapi: bytes | None = None
        # The status page is only for browsers, which use TCP.
        pages = {("",): self._page} if loopback else {}
        self._documents: dict[tuple[str, ...], Callable[[HttpRequest], StaticAnswer]] = {
            **pages,
            ("healthz",): self._health,
            ("readyz",): self._readiness,
            ("metrics",): self._metrics,
            ("v1", "openapi.json"): self._description,
        }

    def asked(self, request: HttpRequest) -> RoutedCall | StaticAnswer:
        """Returns the call or document of a request.

        Raises:
            HttpFault, ShoalError: the origin, path, method or form of the arguments is refused.
        """
        check_origin(request.authority, request.headers, loopback=self._loopback)
        make = self._documents.get(request.path)
        if make is not None:
            if request.method not in (GET, "HEAD", "OPTIONS"):
                raise no_such_method(request.method, [GET])
            return _options([GET]) if request.method == "OPTIONS" else make(request)
        if request.method == "OPTIONS":
            return _options(self._routes.methods(request.path))
        return self._call(request)

    def _call(self, request: HttpRequest) -> RoutedCall:
        route, in_path = self._routes.find(request.method, request.path)
        call, wait = route.call, trio.CancelScope()
        pairs = request.query
        if isinstance(call, Command):
            wait = _scope([pair for pair in pairs if pair[0] == DEADLINE.name])
            pairs = tuple(pair for pair in pairs if pair[0] != DEADLINE.name)
        arguments = joined(from_query(call.arguments, pairs), from_query(call.arguments, in_path.items()))
        if request.body:
            arguments = joined(from_body(request.body, request.headers.get("content-type", "")), arguments)
        if isinstance(call, Stream) and request.headers.get(_LAST_EVENT_ID):
            arguments.setdefault(_RESUME, request.headers[_LAST_EVENT_ID])
        return RoutedCall(call, arguments, wait)

    def _page(self, _request: HttpRequest) -> StaticAnswer:
        return StaticAnswer(body=page()[0], media_type=MEDIA_TYPE, extra=headers())

    def _health(self, _request: HttpRequest) -> StaticAnswer:
        return StaticAnswer(body=b"ok\n", media_type=TEXT)

    def _readiness(self, _request: HttpRequest) -> StaticAnswer:
        why = why_not_ready(self.api.agent)
        if not why:
            return StaticAnswer(body=b"ready\n", media_type=TEXT)
        return StaticAnswer(body=f"not ready: {why}\n".encode(), media_type=TEXT, status=HTTPStatus.SERVICE_UNAVAILABLE)

    def _metrics(self, request: HttpRequest) -> StaticAnswer:
        openmetrics = wants_openmetrics(request.headers.get("accept", ""))
        families = (*self.api.agent.metrics(), *read_all(METRICS, self.api))
        media_type = OPENMETRICS if openmetrics else PROMETHEUS
        return StaticAnswer(body=written(families, openmetrics=openmetrics), media_type=media_type)

    def _description(self, _request: HttpRequest) -> StaticAnswer:
        if self._openapi is None:
            self._openapi = text_of(document(self._routes.routes)) + b"\n"
        return StaticAnswer(body=self._openapi, media_type=JSON)


def _scope(given: Sequence[tuple[str, str]]) -> trio.CancelScope:
    """Returns a cancel scope for the `deadline_ms` query parameter. Raises BadArgument if the value is invalid."""
    checked = check_arguments((DEADLINE,), from_query((DEADLINE,), given))
    return trio.CancelScope(deadline=trio.current_time() + checked[DEADLINE.name] / 1000)


def _options(methods: Iterable[str]) -> StaticAnswer:
    return StaticAnswer(body=b"", media_type=TEXT, extra={"allow": allow(methods)})

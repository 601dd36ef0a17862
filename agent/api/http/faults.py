"""Errors in HTTP: a status for each kind, with problem details (RFC 9457) as the body.

The kinds are those of `agent.errors`. Errors that only HTTP has (method, media type, host) are a `HttpFault` with their
own status and an error of one of these kinds.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from ...errors import (
    BadFrame,
    Cancelled,
    DeadlinePassed,
    Internal,
    NoMatch,
    NoPermission,
    Partial,
    Refused,
    ShoalError,
    StateUnusable,
    TryAgain,
    UnknownCall,
    UsageError,
)

PROBLEM = "application/problem+json"

# The first matching class counts, so subclasses come before their base.
_STATUSES: tuple[tuple[type[ShoalError], HTTPStatus], ...] = (
    (UnknownCall, HTTPStatus.NOT_FOUND),
    (UsageError, HTTPStatus.BAD_REQUEST),
    (BadFrame, HTTPStatus.BAD_REQUEST),
    (NoPermission, HTTPStatus.FORBIDDEN),
    (NoMatch, HTTPStatus.NOT_FOUND),
    (Refused, HTTPStatus.CONFLICT),
    (Partial, HTTPStatus.CONFLICT),
    (DeadlinePassed, HTTPStatus.GATEWAY_TIMEOUT),
    (TryAgain, HTTPStatus.SERVICE_UNAVAILABLE),
    (Cancelled, HTTPStatus.SERVICE_UNAVAILABLE),
    (StateUnusable, HTTPStatus.SERVICE_UNAVAILABLE),
    (Internal, HTTPStatus.INTERNAL_SERVER_ERROR),
)


class HttpFault(Exception):
    """A refused request with its status. `headers` are added to the answer."""

    def __init__(self, status: HTTPStatus, error: ShoalError, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(error.message)
        self.status = status
        self.error = error
        self.headers: dict[str, str] = dict(headers or {})


def malformed(what: str, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> HttpFault:
    """Returns the error for an invalid or too large request. The connection is closed after it."""
    return HttpFault(status, BadFrame(what))


def fault_of(error: ShoalError) -> HttpFault:
    """Converts a call's error to an HTTP fault with the matching status, and `Retry-After` if the error has a delay."""
    headers: dict[str, str] = {}
    if error.retry_ms is not None:
        headers["retry-after"] = str(max(1, round(error.retry_ms / 1000)))
    return HttpFault(status_of(type(error)), error, headers)


def status_of(kind: type[ShoalError]) -> HTTPStatus:
    found = (status for base, status in _STATUSES if issubclass(kind, base))
    return next(found, HTTPStatus.INTERNAL_SERVER_ERROR)


def problem(fault: HttpFault) -> bytes:
    """Returns the body: the members of RFC 9457, and `kind`, `hint` and details as on the local socket."""
    error = fault.error
    body: dict[str, Any] = {
        "type": f"urn:shoal:error:{error.kind}",
        "title": error.kind.replace("-", " "),
        "status": int(fault.status),
        "detail": error.message,
        **{name: value for name, value in error.to_wire().items() if name != "msg"},
    }
    return json.dumps(body, ensure_ascii=False).encode("utf-8", "replace") + b"\n"

"""Errors in HTTP: a status for each kind, with problem details (RFC 9457) as the body.

The kinds are those of `agent.errors`. An error that only HTTP has (method, media type, host) uses one of these kinds
too, in an `HttpFault` with a more specific status. The other modules of `http` raise faults, and `connection` sends
them.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from ... import errors

PROBLEM = "application/problem+json"

# An error has the status of its nearest base class in this table.
_STATUSES: dict[type, HTTPStatus] = {
    errors.UnknownCall: HTTPStatus.NOT_FOUND,
    errors.UsageError: HTTPStatus.BAD_REQUEST,
    errors.BadFrame: HTTPStatus.BAD_REQUEST,
    errors.NoPermission: HTTPStatus.FORBIDDEN,
    errors.NoMatch: HTTPStatus.NOT_FOUND,
    errors.Refused: HTTPStatus.CONFLICT,
    errors.Partial: HTTPStatus.CONFLICT,
    errors.DeadlinePassed: HTTPStatus.GATEWAY_TIMEOUT,
    errors.TryAgain: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.Cancelled: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.StateUnusable: HTTPStatus.SERVICE_UNAVAILABLE,
    errors.ShoalError: HTTPStatus.INTERNAL_SERVER_ERROR,
}


class HttpFault(Exception):
    """A refused request with its status. `headers` are added to the answer."""

    def __init__(self, status: HTTPStatus, error: errors.ShoalError, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(error.message)
        self.status = status
        self.error = error
        self.headers: dict[str, str] = dict(headers or {})


def malformed(what: str, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> HttpFault:
    """Returns the error for an invalid or too large request. The connection is closed after it."""
    return HttpFault(status, errors.BadFrame(what))


def fault_of(error: errors.ShoalError) -> HttpFault:
    """Converts a call's error to an HTTP fault with the matching status, and `Retry-After` if the error has a delay."""
    headers: dict[str, str] = {}
    if error.retry_ms is not None:
        headers["retry-after"] = str(max(1, round(error.retry_ms / 1000)))
    return HttpFault(status_of(type(error)), error, headers)


def status_of(kind: type[errors.ShoalError]) -> HTTPStatus:
    return next(_STATUSES[base] for base in kind.__mro__ if base in _STATUSES)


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

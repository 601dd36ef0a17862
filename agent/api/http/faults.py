"""Maps shoal's errors to HTTP error responses: a status code, and problem details (RFC 9457) as the body.

Errors that occur only in HTTP, such as a wrong method, media type or host, also use a class from `agent.errors`. They
are wrapped in an `HttpFault` that has a more specific status. The other modules of this package raise `HttpFault`, and
the `connection` module sends the response.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from http import HTTPStatus
from typing import Any

from ... import errors

PROBLEM_MEDIA_TYPE = "application/problem+json"

# The HTTP status for each error class. A class that is not listed gets the status of its nearest listed base class.
_STATUS_BY_ERROR_CLASS: dict[type, HTTPStatus] = {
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
    """An error, together with the HTTP status and extra headers of the response that reports it."""

    def __init__(self, status: HTTPStatus, error: errors.ShoalError, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(error.message)
        self.status = status
        self.error = error
        self.headers: dict[str, str] = dict(headers or {})


def malformed_request_error(message: str, status: HTTPStatus = HTTPStatus.BAD_REQUEST) -> HttpFault:
    """Returns the error for a request that is malformed, too large or too slow.

    The server closes the connection after it has responded with this error.
    """
    return HttpFault(status, errors.BadFrame(message))


def error_to_http_fault(error: errors.ShoalError) -> HttpFault:
    """Wraps an error from an API call in an `HttpFault` with the matching HTTP status.

    If the error suggests a delay before retrying, the response gets a `Retry-After` header.
    """
    headers: dict[str, str] = {}
    if error.retry_ms is not None:
        headers["retry-after"] = str(max(1, round(error.retry_ms / 1000)))
    return HttpFault(http_status_for_error(type(error)), error, headers)


def http_status_for_error(error_class: type[errors.ShoalError]) -> HTTPStatus:
    return next(_STATUS_BY_ERROR_CLASS[base] for base in error_class.__mro__ if base in _STATUS_BY_ERROR_CLASS)


def encode_problem_details(fault: HttpFault) -> bytes:
    """Encodes an error as a JSON problem details body (RFC 9457).

    Besides the standard fields, the body contains shoal's own error fields, such as `kind` and `hint`. Clients of the
    agent's msgpack socket get the same error fields.
    """
    error = fault.error
    body: dict[str, Any] = {
        "type": f"urn:shoal:error:{error.kind}",
        "title": error.kind.replace("-", " "),
        "status": int(fault.status),
        "detail": error.message,
        **{name: value for name, value in error.to_wire().items() if name != "msg"},
    }
    return json.dumps(body, ensure_ascii=False).encode("utf-8", "replace") + b"\n"

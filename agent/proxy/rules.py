"""The rules for one request, without I/O: if it is accepted, which name it is for, and if it may be sent twice."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from typing import NamedTuple

import h11

from ..api.http.origin import is_from_other_site, is_loopback
from ..config.addresses import split_port

HeaderList = list[tuple[bytes, bytes]]

# Limit of a request line with its headers, and of the head of an answer. Tokens and cookies take a few KiB.
HEAD_BYTES = 64 << 10
# Limit in seconds for running requests when the proxy ends. It is short, because somebody waits for that end.
ENDING_SECONDS = 10.0
_IDEMPOTENT = frozenset({b"GET", b"HEAD", b"OPTIONS", b"TRACE", b"PUT", b"DELETE"})
# The paths of OpenAI's and ollama's APIs that only compute. llama-server has the former without /v1 too.
_INFERENCE = re.compile(
    rb"(/v1)?/(chat/completions|completions|embeddings|responses|moderations|rerank"
    rb"|audio/(speech|transcriptions|translations)|images/(generations|edits|variations))"
    rb"|/api/(chat|generate|embed|embeddings|show)"
)
# These describe one connection, and so end at the proxy.
_HOP_BY_HOP = frozenset(
    {b"connection", b"keep-alive", b"proxy-connection", b"te", b"trailer", b"transfer-encoding", b"upgrade", b"expect"}
)
_FRAMING = frozenset({b"host", b"content-length", b"transfer-encoding"})
_CONTROL = re.compile(rb"[\x00-\x08\x0b\x0c\x0e-\x1f\x7f]")
_AUTHORITY = re.compile(rb"([\w.~-]+|\[[\w:.%]+\])(:\d*)?")


class ProxyPolicy(NamedTuple):
    """The options that decide about requests. `hosts` and `origins` are allowed; they are in lower case, or `*`."""

    names: tuple[str, ...]
    wait_s: float
    resend: bool = False
    hosts: frozenset[str] = frozenset()
    origins: frozenset[str] = frozenset()
    drain_s: float = ENDING_SECONDS


class OwnAnswer(Exception):
    """The proxy answers this request itself, with a JSON document."""

    def __init__(self, status: int, document: object, headers: Sequence[tuple[bytes, bytes]] = ()) -> None:
        self.status: HTTPStatus = HTTPStatus(status)
        self.document: object = document
        self.headers: Sequence[tuple[bytes, bytes]] = headers


def error_answer(status: int, code: str, message: str) -> OwnAnswer:
    """Returns an error in OpenAI's form, whose message the clients of that API show."""
    kind = "invalid_request_error" if status < 500 else "server_error"
    return OwnAnswer(status, {"error": {"message": message, "type": kind, "param": None, "code": code}})


def malformed(why: str) -> OwnAnswer:
    return error_answer(400, "bad_request", f"the request is not valid HTTP/1.1: {why[:200]}")


def head_too_large() -> OwnAnswer:
    return error_answer(431, "headers_too_large", f"the headers are larger than the limit of {HEAD_BYTES} bytes")


def check_head(request: h11.Request, raw: bytes) -> None:
    """Refuses what h11 tolerates, but a proxy in front of this one may have read differently."""
    fields = dict(request.headers)
    if len(raw) > HEAD_BYTES:
        raise head_too_large()
    if request.http_version not in (b"1.0", b"1.1"):
        raise malformed(f"its version is {request.http_version.decode()}")
    if raw.count(b"\n") != raw.count(b"\r\n"):
        raise malformed("a line ends without a carriage return")
    if b"\n " in raw or b"\n\t" in raw or _CONTROL.search(raw):
        raise malformed("a header is folded, or has a control character")
    if b"transfer-encoding" in fields and (b"content-length" in fields or request.http_version == b"1.0"):
        raise malformed("Transfer-Encoding comes with Content-Length, or in HTTP/1.0")
    if _connection_options(request) & _FRAMING:
        raise malformed("Connection names a header that the worker needs")
    if request.method == b"CONNECT" or not request.target.startswith(b"/") or b"#" in request.target:
        raise malformed("its target is not a path; use the proxy as the base URL, and not as HTTP_PROXY")
    if not _AUTHORITY.fullmatch(fields.get(b"host", b"localhost")):
        raise malformed("Host is not a host")
    if sum(name == b"origin" for name, _ in request.headers) > 1:
        raise malformed("Origin comes twice")


def check_site(policy: ProxyPolicy, fields: Mapping[str, str], *, on_loopback: bool) -> None:
    """Refuses a request that a browser may have sent for another web site. `api.http.origin` has the reasons."""
    authority, origin = fields.get("host", "localhost").lower(), fields.get("origin")
    host = split_port(authority)[0]
    if on_loopback and not policy.hosts & {host, "*"} and not is_loopback(authority):
        text = f"this proxy serves only localhost; to allow this host, start it with --allow-host {host[:100]}"
        raise error_answer(421, "foreign_host", text)
    if "*" in policy.origins:
        return
    if origin is None:
        if is_from_other_site(fields):
            text = "a page of another site sent this request; to allow all, start the proxy with --allow-origin '*'"
            raise error_answer(403, "foreign_origin", text)
    elif origin.lower() not in (f"http://{authority}", f"https://{authority}", *policy.origins):
        text = f"another site sent this request; to allow it, start the proxy with --allow-origin {origin[:100]}"
        raise error_answer(403, "foreign_origin", text)


def route_by_path(names: Sequence[str], request: h11.Request) -> tuple[str | None, bytes]:
    """Returns the name, or None if the body must tell it; and the target for the worker. Raises OwnAnswer."""
    if (b"max-forwards", b"0") in request.headers:  # the agent, which looks for the engines of this machine
        raise error_answer(404, "not_forwarded", "this is shoal proxy, and the request has Max-Forwards: 0")
    if len(names) == 1:
        return names[0], request.target
    path, mark, query = request.target.decode().partition("?")
    if request.method in (b"GET", b"HEAD"):
        if path.rstrip("/") == "/v1/models":
            raise OwnAnswer(200, {"object": "list", "data": [_model(name) for name in names]})
        if path.startswith("/v1/models/"):
            raise OwnAnswer(200, _model(_known(names, path.removeprefix("/v1/models/"))))
    first, _, rest = path[1:].partition("/")
    if first in names:
        return first, f"/{rest}{mark}{query}".encode()
    if request.method == b"OPTIONS":  # a browser's preflight has no body, and so no model
        asked = dict(request.headers).get(b"access-control-request-headers", b"*")
        raise OwnAnswer(200, {}, [(b"Access-Control-Allow-Methods", b"*"), (b"Access-Control-Allow-Headers", asked)])
    return None, request.target


def route_by_model(names: Sequence[str], body: bytes | bytearray) -> str:
    """Returns the name in the `model` of a JSON body, whatever its Content-Type: `curl -d` sends a wrong one."""
    problem = "the request names no model"
    try:
        model = json.loads(body)["model"]
    except json.JSONDecodeError as error:
        model, problem = None, f"the body is not valid JSON ({error})" if body else problem
    except (ValueError, LookupError, TypeError, RecursionError):
        model = None
    if not isinstance(model, str):
        text = f'{problem}; give one of {", ".join(names)} as "model" of a JSON body, or as /NAME/...'
        raise error_answer(404, "model_not_found", text)
    return _known(names, model)


def _known(names: Sequence[str], model: str) -> str:
    if model not in names:
        text = f"the model {model[:100]!r} does not exist; this proxy serves {', '.join(names)}"
        raise error_answer(404, "model_not_found", text)
    return model


def _model(name: str) -> dict[str, object]:
    return {"id": name, "object": "model", "created": 0, "owned_by": "shoal"}


def is_safe_to_resend(method: bytes, target: bytes) -> bool:
    return method in _IDEMPOTENT or (method == b"POST" and bool(_INFERENCE.fullmatch(target.partition(b"?")[0])))


def request_for_worker(request: h11.Request, target: bytes, length: int | None) -> h11.Request:
    """Returns the head that a worker gets. `length`: that of the body, if all of it has come."""
    fields, headers = dict(request.headers), end_to_end(request)
    if b"host" not in fields:
        headers.append((b"Host", b"localhost"))
    if b"transfer-encoding" in fields:  # simple servers cannot read chunks
        headers.append((b"Transfer-Encoding", b"chunked") if length is None else (b"Content-Length", b"%d" % length))
    # After another upgrade, such as to h2c, further requests would pass unchecked.
    if fields.get(b"upgrade", b"").lower() == b"websocket" and request.http_version == b"1.1" and length == 0:
        headers += [(b"Connection", b"Upgrade"), (b"Upgrade", b"websocket")]
    else:
        headers.append((b"Connection", b"close"))
    return h11.Request(method=request.method, target=target, headers=headers)


def end_to_end(head: h11.Request | h11.Response) -> HeaderList:
    """Returns the headers that pass the proxy, as they were written."""
    dropped = _HOP_BY_HOP | _connection_options(head)
    headers = [(name.lower(), name, value) for name, value in head.headers.raw_items()]
    if any(lower == b"transfer-encoding" for lower, _, _ in headers):
        dropped |= {b"content-length"}
    return [(name, value) for lower, name, value in headers if lower not in dropped]


def _connection_options(head: h11.Request | h11.Response) -> set[bytes]:
    values = (value for name, value in head.headers if name == b"connection")
    return {option.strip() for value in values for option in value.lower().split(b",")}

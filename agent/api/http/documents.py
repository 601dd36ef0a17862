"""HTTP responses that need no call of the API: the status page, the readiness check and the metrics.

`dispatch` routes requests to these functions.
"""

from __future__ import annotations

import functools
import hashlib
import re
from base64 import b64encode
from collections.abc import Mapping
from http import HTTPStatus
from pathlib import Path

import attrs

from ..agent_handle import AgentHandle
from ..metrics.exposition import OPENMETRICS, PROMETHEUS, encode_metrics, wants_openmetrics
from ..metrics.metric import read_all
from ..registry import Api
from .api_metrics import METRICS

_PAGE = Path(__file__).with_name("page")
# A reference of `page.html` to a file beside it, by the element that replaces it.
_REFERENCES = {
    b"style": re.compile(rb'<link rel="stylesheet" href="([a-z]+\.css)">'),
    b"script": re.compile(rb'<script src="([a-z]+\.js)"></script>'),
}


@attrs.frozen
class HttpResponse:
    """A complete HTTP response."""

    body: bytes
    media_type: str = "text/plain; charset=utf-8"
    status: HTTPStatus = HTTPStatus.OK
    headers: Mapping[str, str] = attrs.field(factory=dict[str, str])


@functools.cache
def status_page() -> HttpResponse:
    """Returns the page as one file, with a policy that allows only its scripts and style, and requests to the agent.

    The policy lists the hashes of scripts and style, so it needs no `unsafe-inline`.
    """
    text, hashes = (_PAGE / "page.html").read_bytes(), {"script": "", "style": ""}
    for tag, reference in _REFERENCES.items():
        for found in reference.finditer(text):
            content = (_PAGE / found[1].decode()).read_bytes()
            text = text.replace(found[0], b"<%b>%b</%b>" % (tag, content, tag))
            hashes[tag.decode()] += f" {_hash(content)}"
    policy = (
        "default-src 'none'",
        f"script-src{hashes['script']}",
        f"style-src{hashes['style']}",
        "connect-src 'self'",
        "img-src data:",  # the empty icon
        "base-uri 'none'",
        "form-action 'none'",
        "frame-ancestors 'none'",
        "require-trusted-types-for 'script'",
    )
    headers = {
        "content-security-policy": "; ".join(policy),
        "referrer-policy": "no-referrer",
        "cross-origin-opener-policy": "same-origin",
        "x-frame-options": "DENY",
    }
    return HttpResponse(text, "text/html; charset=utf-8", headers=headers)


def _hash(content: bytes) -> str:
    return f"'sha256-{b64encode(hashlib.sha256(content).digest()).decode()}'"


def readiness(agent: AgentHandle) -> HttpResponse:
    """Answers `/readyz`: the status is 503 while placements should not use this agent."""
    if reason := _why_not_ready(agent):
        return HttpResponse(f"not ready: {reason}\n".encode(), status=HTTPStatus.SERVICE_UNAVAILABLE)
    return HttpResponse(b"ready\n")


def _why_not_ready(agent: AgentHandle) -> str:
    status = agent.status()
    if status.get("leaving"):
        return "this node is leaving the cluster"
    if status.get("addr") == "":
        return "this node has no address yet, so it knows no other node"
    if agent.view.isolated:
        return "this node hears no other node: its data may be out of date"
    if status.get("seeds") and not status.get("joined"):
        return "this node has not joined yet: none of its seeds has answered"
    return ""


async def metrics(api: Api, accept: str) -> HttpResponse:
    """Answers `/metrics` in the format that the `Accept` header prefers."""
    from ..calls.services import services_of  # an agent that nobody scrapes does not load these
    from .service_metrics import service_families

    openmetrics = wants_openmetrics(accept)
    families = (*await api.agent.collect_metrics(), *service_families(services_of(api.agent)), *read_all(METRICS, api))
    return HttpResponse(encode_metrics(families, openmetrics=openmetrics), OPENMETRICS if openmetrics else PROMETHEUS)

"""Rejects cross-site requests, so that other web sites cannot reach the agent through a user's browser.

A browser sends requests on behalf of any page, even to loopback. Three headers reveal a request from another site:

- `Host`: with DNS rebinding, a site's name resolves to 127.0.0.1, and the browser treats the agent as part of that
  site. The `Host` header then holds the site's name instead of a loopback address.
- `Origin`: browsers send it with every POST from another site, and with all requests from that site's scripts.
- `Sec-Fetch-Site`: browsers have sent it since 2023, even for images, but only over HTTPS or to loopback. So if a proxy
  serves the agent over plain HTTP on another host, a GET request from another site can pass unnoticed.

Browsers cannot reach a Unix socket, so that socket accepts any host (`curl --unix-socket PATH http://localhost/`). It
rejects a request with an `Origin` header, which can only have come through a relay that is open to browsers.

The `dispatch` module runs the check before it routes a request.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from http import HTTPStatus

from ...errors import NoPermission
from .faults import HttpFault

# The accepted values of the `Sec-Fetch-Site` header: "same-origin" for requests from the agent's status page, and
# "none" for a URL that the user typed.
_ALLOWED_FETCH_SITES = frozenset({"same-origin", "none"})


def reject_cross_site_request(authority: str, headers: Mapping[str, str], *, loopback: bool) -> None:
    """Raises HttpFault if a browser has sent, or may have sent, the request on behalf of another web site.

    `authority` is the requested host and port. `loopback` is true if the request arrived on the API's loopback TCP
    port.
    """
    # Guard against DNS rebinding, where an attacker's domain resolves to 127.0.0.1. Such a request arrives on loopback,
    # but names the attacker's domain as its host.
    if loopback and not is_loopback_host(authority):
        raise HttpFault(
            HTTPStatus.MISDIRECTED_REQUEST,
            NoPermission(
                f"this port serves only localhost, but the request is for the host {authority[:100]!r}",
                hint="use localhost or 127.0.0.1 in the URL; from another machine, forward the port with ssh -L",
            ),
        )
    origin = headers.get("origin")
    if origin is not None:
        is_agents_own_page = loopback and origin.lower() == f"http://{authority.lower()}"
        if not is_agents_own_page:
            raise _cross_origin_error(f"a page from {origin[:100]!r}")
    if is_from_other_site(headers):
        raise _cross_origin_error(f"a page from another site ({headers['sec-fetch-site'][:20]})")


def is_from_other_site(headers: Mapping[str, str]) -> bool:
    """Returns True if the `Sec-Fetch-Site` header shows that another web site has caused this request.

    Returns False for a top-level navigation, such as a link that the user followed from another site.
    """
    return headers.get("sec-fetch-site", "none") not in _ALLOWED_FETCH_SITES and not _is_top_level_navigation(headers)


def is_loopback_host(authority: str) -> bool:
    """Returns True if `authority`, a host with an optional port, is "localhost" or a loopback address.

    Any port is accepted, because a client that connects through `ssh -L` may use a different port. Checking the host is
    enough to detect DNS rebinding.
    """
    host, _, port = authority.rpartition(":") if _has_port(authority) else (authority, "", "")
    if port and not (port.isascii() and port.isdigit()):
        return False
    if host.lower() == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.removeprefix("[").removesuffix("]")).is_loopback
    except ValueError:
        return False


def _has_port(authority: str) -> bool:
    return ":" in authority.rpartition("]")[2]


def _is_top_level_navigation(headers: Mapping[str, str]) -> bool:
    """Returns True if the browser is loading a top-level page, for example because the user followed a link.

    Such a request is harmless, because the linking site cannot read the response.
    """
    return headers.get("sec-fetch-mode") == "navigate" and headers.get("sec-fetch-dest") == "document"


def _cross_origin_error(sender: str) -> HttpFault:
    return HttpFault(
        HTTPStatus.FORBIDDEN, NoPermission(f"{sender} sent this request; only the agent's own pages are allowed")
    )

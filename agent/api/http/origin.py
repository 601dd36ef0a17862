"""Checks `Host`, `Origin` and fetch metadata, so that other web sites cannot reach the agent through a browser.

A browser sends requests for any page, also to loopback. Three headers reveal requests from other sites:

- `Host`: with DNS rebinding, a site's name resolves to 127.0.0.1, and the browser treats it as the same origin. `Host`
  then has the name of the site instead of a loopback address.
- `Origin`: sent with every POST from another site, and with all requests of its scripts.
- `Sec-Fetch-Site`: sent by browsers since 2023, also for images, but only over HTTPS or to loopback. Over plain HTTP
  to another host, which a proxy may serve, another site's GET can therefore pass unnoticed.

Browsers cannot reach a Unix socket, so that socket accepts any host (`curl --unix-socket PATH http://localhost/`). It
refuses a request with an `Origin`, which can only have come through a relay that is open to browsers.

`dispatch` runs the check before it routes a request.
"""

from __future__ import annotations

import ipaddress
from collections.abc import Mapping
from http import HTTPStatus

from ...errors import NoPermission
from .faults import HttpFault

# Accepted values of `Sec-Fetch-Site`: requests of the status page, and URLs that a person typed.
_OWN_SITES = frozenset({"same-origin", "none"})


def check_origin(authority: str, headers: Mapping[str, str], *, loopback: bool) -> None:
    """Raises HttpFault for a request that another site made, or may have made.

    `authority`: the requested host and port. `loopback`: the request came by TCP.
    """
    if loopback and not is_loopback(authority):
        raise HttpFault(
            HTTPStatus.MISDIRECTED_REQUEST,
            NoPermission(
                f"this port serves only localhost, but the request is for the host {authority[:100]!r}",
                hint="use localhost or 127.0.0.1 in the URL; from another machine, forward the port with ssh -L",
            ),
        )
    origin = headers.get("origin")
    if origin is not None and not (loopback and origin.lower() == f"http://{authority.lower()}"):
        raise _foreign(f"a page from {origin[:100]!r}")
    if is_from_other_site(headers):
        raise _foreign(f"a page from another site ({headers['sec-fetch-site'][:20]})")


def is_from_other_site(headers: Mapping[str, str]) -> bool:
    return headers.get("sec-fetch-site", "none") not in _OWN_SITES and not _is_navigation(headers)


def is_loopback(authority: str) -> bool:
    """Returns True if a host, with or without a port, is a loopback name or address.

    The port number is ignored: `ssh -L` changes it, and the host alone reveals a foreign site.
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


def _is_navigation(headers: Mapping[str, str]) -> bool:
    """Returns True if a person followed a link to a page. The other site cannot read that answer."""
    return headers.get("sec-fetch-mode") == "navigate" and headers.get("sec-fetch-dest") == "document"


def _foreign(who: str) -> HttpFault:
    return HttpFault(
        HTTPStatus.FORBIDDEN, NoPermission(f"{who} sent this request; only the agent's own pages are allowed")
    )

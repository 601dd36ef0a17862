"""The demo's HTTP client, which sends requests to the workers through shoal's proxy.

The client never retries, so a single failed request fails the demo.
"""

import contextlib
import time
from collections.abc import Iterable
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException

from .processes import DemoFailed

# Timeout for the proxy's response. It must be longer than the time that gossip needs to declare a failed node dead.
_RESPONSE_TIMEOUT_SECONDS = 20.0


class DemoProxyClient:
    """An HTTP client of the proxy at `address`, which records the latency of each successful request."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.latencies_s: list[float] = []

    def request_each_key(self, keys: Iterable[str]) -> dict[str, str]:
        """Sends one HTTP request for each routing key, and returns the response bodies by key."""
        return {key: self._request_with_key(key) for key in keys}

    def _request_with_key(self, key: str) -> str:
        """Sends a GET request with a routing key to the proxy, and returns the response body.

        Raises DemoFailed if the request fails, or if the status is not 200.
        """
        started_at = time.monotonic()
        try:
            # Use http.client, because urllib would send the request to the proxy in the user's `http_proxy` variable.
            with contextlib.closing(HTTPConnection(self._address, timeout=_RESPONSE_TIMEOUT_SECONDS)) as connection:
                connection.request("GET", "/", headers={"Shoal-Key": key})
                response = connection.getresponse()
                body = response.read().decode()
        except (OSError, HTTPException) as error:
            raise DemoFailed(f"a request to the proxy failed: {error}") from None
        if response.status != HTTPStatus.OK:
            raise DemoFailed(f"the proxy answered {response.status}: {body}")
        self.latencies_s.append(time.monotonic() - started_at)
        return body

"""`DemoCaller`: calls the demo's workers through the proxy. It never retries, so one failed request fails the demo."""

import contextlib
import time
from collections.abc import Iterable
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException

from .processes import DemoFailed

# Limit in seconds for an answer. It must outlast gossip's verdict on a dead node.
_ANSWER_SECONDS = 20.0


class DemoCaller:
    """A caller of the proxy at `address`. `seconds` has the time that each of its requests took."""

    def __init__(self, address: str) -> None:
        self._address = address
        self.seconds: list[float] = []

    def ask(self, keys: Iterable[str]) -> dict[str, str]:
        """Sends one request for each key, and returns the answers by key."""
        return {key: self._get(key) for key in keys}

    def _get(self, key: str) -> str:
        began = time.monotonic()
        try:
            # urllib would obey the user's http_proxy.
            with contextlib.closing(HTTPConnection(self._address, timeout=_ANSWER_SECONDS)) as connection:
                connection.request("GET", "/", headers={"Shoal-Key": key})
                answer = connection.getresponse()
                text = answer.read().decode()
        except (OSError, HTTPException) as error:
            raise DemoFailed(f"a request to the proxy failed: {error}") from None
        if answer.status != HTTPStatus.OK:
            raise DemoFailed(f"the proxy answered {answer.status}: {text}")
        self.seconds.append(time.monotonic() - began)
        return text

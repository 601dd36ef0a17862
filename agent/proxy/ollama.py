"""The parts of ollama's API that the proxy answers itself, so that a model need not wake. It does no I/O."""

from __future__ import annotations

import contextlib
import hashlib
import json
import re
from collections import deque
from typing import Any, NamedTuple, cast

import h11

from .api_keys import KEY_HEADERS
from .values import RequestTraits, Upstream

# The version that a sleeping name reports: the ollama that the proxy is tested with. Clients refuse one that is old.
VERSION = "0.24.0"
SHOW = "/api/show"
# Limits of the remembered responses to `SHOW`: their number, and the size of each. A usual one has under 100 KiB.
SHOWN_MODELS, SHOWN_BYTES = 128, 512 << 10
# Limit of a request that is parsed here. Those that show or unload a model have only a few fields.
_REQUEST_BYTES = 4096
_EMPTY_RESULTS: dict[str, dict[str, object]] = {
    "/api/generate": {"response": ""},
    "/api/chat": {"message": {"role": "assistant", "content": ""}},
    "/api/embed": {"embeddings": []},
    "/api/embeddings": {"embedding": []},
}
_ZERO_TIME = re.compile(r"(0(\.0+)?[a-z]{0,2}){1,3}")
_NEVER, _FOREVER = "0001-01-01T00:00:00Z", "2200-01-01T00:00:00Z"  # as ollama's command shows these times


def listed_model(name: str) -> dict[str, object]:
    """Returns a row of `/api/tags`. Typed clients require every field, and ollama's command requires a digest."""
    details = dict.fromkeys(("parent_model", "format", "family", "parameter_size", "quantization_level"), "")
    row = {"name": name, "model": name, "modified_at": _NEVER, "size": 0}
    return {**row, "digest": hashlib.sha256(name.encode()).hexdigest(), "details": {**details, "families": []}}


def loaded_model(name: str) -> dict[str, object]:
    """Returns a row of `/api/ps`. With `size_vram` above `size`, ollama's command says "Unknown" instead of "CPU"."""
    return listed_model(name) | {"expires_at": _FOREVER, "size_vram": 1, "context_length": 0}


def unload_response(path: str, body: bytes | bytearray) -> dict[str, object] | None:
    """Returns the response to a POST that only unloads its model, as `ollama stop` does; None for any other."""
    if path not in _EMPTY_RESULTS:
        return None
    fields = _json_object(body, _REQUEST_BYTES)
    if not _ZERO_TIME.fullmatch(str(fields.get("keep_alive"))) or any(map(fields.get, ("prompt", "messages", "input"))):
        return None
    done = {"model": fields.get("model", ""), "created_at": _NEVER, "done": True, "done_reason": "unload"}
    return done | _EMPTY_RESULTS[path]


class ShownModel(NamedTuple):
    """The subject of a `SHOW` request. One name may serve several models.

    `credentials`: the client's, if the proxy has no keys. The worker may check them, so others must not get its answer.
    """

    name: str
    model: str
    credentials: tuple[bytes, ...] = ()

    @classmethod
    def of(cls, traits: RequestTraits, head: h11.Request, body: bytes | bytearray, *, has_keys: bool) -> ShownModel:
        model = traits.model or str(_json_object(body, _REQUEST_BYTES).get("name") or traits.name)  # the older field
        credentials = [value for name, value in head.headers if name in KEY_HEADERS and not has_keys]
        return cls(traits.name, model.removesuffix(":latest"), tuple(credentials))

    def request(self, head: h11.Request) -> list[h11.Event]:
        """Returns the proxy's own request, with the host and key of a request that the worker has accepted."""
        body = json.dumps({"model": self.model}).encode()
        headers = [each for each in head.headers if each[0] in (b"host", *KEY_HEADERS)]
        headers += [(b"Content-Type", b"application/json"), (b"Content-Length", b"%d" % len(body))]
        return [h11.Request(method="POST", target=SHOW, headers=headers), h11.Data(body), h11.EndOfMessage()]


class ShownModels:
    """The workers' last responses to `SHOW`. Editors read there whether a model can use tools and images."""

    def __init__(self) -> None:
        self._responses: dict[ShownModel, dict[str, Any]] = {}
        self._asked: deque[tuple[ShownModel, Upstream]] = deque(maxlen=SHOWN_MODELS)
        self._ollama_names: set[str] = set()

    def note_request(self, request: RequestTraits) -> None:
        if request.path == SHOW or request.path in _EMPTY_RESULTS:
            self._ollama_names.add(request.name)

    def begin_asking(self, model: ShownModel, worker: Upstream) -> bool:
        """Returns False if this worker was asked before, or no client takes it for ollama. It may act on any POST."""
        if model.name not in self._ollama_names or (model, worker) in self._asked:
            return False
        self._asked.append((model, worker))
        return True

    def remember(self, model: ShownModel, body: bytes | bytearray) -> None:
        if response := _json_object(body, SHOWN_BYTES):
            self._responses.pop(model, None)
            self._responses[model] = response
            if len(self._responses) > SHOWN_MODELS:
                del self._responses[next(iter(self._responses))]

    def response(self, model: ShownModel) -> dict[str, Any]:
        """Returns a text model without details if no worker has responded yet."""
        known = self._responses.get(model) or self._responses.get(model._replace(credentials=()))
        return known or {**listed_model(model.name), "template": "", "model_info": {}, "capabilities": ["completion"]}


def _json_object(body: bytes | bytearray, limit: int) -> dict[str, Any]:
    """Returns no fields for a body that is too large, or is no JSON object."""
    with contextlib.suppress(ValueError, RecursionError):
        if len(body) <= limit and isinstance(found := json.loads(body), dict):
            return cast("dict[str, Any]", found)
    return {}

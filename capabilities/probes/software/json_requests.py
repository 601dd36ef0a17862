"""Asks servers on this machine for JSON, and reads their answers, which may have any form."""

import re
from collections.abc import Mapping
from typing import TypeGuard, cast

from ...engines.state import MAX_MODEL_FIGURE
from ..access.probe import ProbeRun
from ..access.reader import MIB

# Addresses that mean all interfaces -> the loopback address to ask.
WILDCARD_TO_LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "[::1]", "[::]": "[::1]", "": "127.0.0.1"}  # noqa: S104 - read, not bound
# Limit of models that are read from an engine, so that a faulty server cannot report an endless list.
MAX_MODELS = 64

_NAME = re.compile(r"[\w .:/@+\-]{1,128}")


def request_json(probe: ProbeRun, url: str, body: object = None) -> object | None:
    """Returns the JSON object that a process of this machine answers with status 200; otherwise None.

    With a `body`, the request is a POST.
    """
    try:
        answer = probe.facades.http(url) if body is None else probe.facades.http_post(url, body)
    except (OSError, ValueError):
        return None
    is_object = isinstance(answer.json, dict)
    return answer.json if answer.status == 200 and answer.local and is_object else None


def http_status(probe: ProbeRun, url: str) -> int | None:
    """Returns the status with which a process of this machine answers; None without an answer."""
    try:
        answer = probe.facades.http(url)
    except (OSError, ValueError):
        return None
    return answer.status if answer.local else None


def json_field(value: object, name: str) -> object:
    """Returns a member of a JSON object; None when there is none."""
    return cast("Mapping[str, object]", value).get(name) if isinstance(value, Mapping) else None


def json_list(value: object, name: str) -> list[object]:
    """Returns a member of a JSON object that is a list; empty when there is none."""
    member = json_field(value, name)
    return cast("list[object]", member) if isinstance(member, list) else []


def is_model_name(value: object) -> TypeGuard[str]:
    """Returns True for a text that can be shown as the name of a model."""
    return isinstance(value, str) and _NAME.fullmatch(value) is not None


def parse_port(text: str) -> int | None:
    return int(text) if re.fullmatch(r"[0-9]{1,5}", text) and 0 < int(text) < 65536 else None


def positive_int_or_none(value: object) -> int | None:
    return value if type(value) is int and 0 < value <= MAX_MODEL_FIGURE else None


def bytes_to_mb(size: object) -> int | None:
    return size // MIB if type(size) is int and 0 <= size < 2**60 else None

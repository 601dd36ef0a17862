"""The hint for a model's name, such as `family:8b`, that cannot be the name of a service."""

from __future__ import annotations

import re


def alias_hint(refused: object) -> str | None:
    if not isinstance(refused, str) or not re.fullmatch(r"[^\W_][\w.:/@+-]{0,63}", refused, re.ASCII):
        return None
    name = re.sub(r"[:/@+]", "-", refused)
    return f"name the service {name}; clients can still ask for {refused} with: shoal proxy --alias {refused}={name}"

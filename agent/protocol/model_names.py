"""Suggests a valid service name to a user who gave a model's name, such as `family:8b`, as a service name."""

from __future__ import annotations

import re


def suggest_service_name_and_alias(invalid_name: object) -> str | None:
    """Returns advice for an invalid service name that looks like a model name, or None for any other value.

    The advice proposes a valid name, and a proxy alias under which clients can still use the model's name.
    """
    if not isinstance(invalid_name, str) or not re.fullmatch(r"[^\W_][\w.:/@+-]{0,63}", invalid_name, re.ASCII):
        return None
    name = re.sub(r"[:/@+]", "-", invalid_name)
    return (
        f"name the service {name}; clients can still ask for {invalid_name} with: "
        f"shoal proxy --alias {invalid_name}={name}"
    )

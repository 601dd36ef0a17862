"""Keeps the digest of a command the same in every release, also where a program passes requirements as objects.

A job's options hold the printed form of such an object, and that form has changed for measures and version series.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ..jobs.options import JobOptions
from ..late_imports import imported


def with_digest_texts(job: JobOptions, arguments: object) -> JobOptions:
    """Returns the options to hash. `arguments`: the requirement and the rules, as the program has passed them."""
    texts: dict[str | None, str] = {}
    for wanted in _requirements_in(arguments):
        texts[str(wanted)] = imported("shoal.capabilities.requirement.digest_text").digest_text(wanted.constraints)
    rules = dict(job.rules)
    if "prefer" in rules:
        rules["prefer"] = [_with_text(preference, texts) for preference in rules["prefer"]]
    return job.but(require=texts.get(job.require, job.require), rules=rules)


def _with_text(preference: dict[str, Any], texts: dict[str | None, str]) -> dict[str, Any]:
    wanted = preference["requirement"]
    if not isinstance(wanted, str):  # a list of terms
        return preference
    return {**preference, "requirement": texts.get(wanted, wanted)}


def _requirements_in(value: Any) -> Iterator[Any]:
    """Yields each `PlacementRequirement` in nested maps and collections, in `Options` and in a `Preference`."""
    if hasattr(value, "satisfied_by"):
        if hasattr(value, "constraints"):
            yield value
    elif hasattr(value, "keys"):
        for key in ("prefer", "requirement"):
            yield from _requirements_in(dict(value).get(key))
    elif isinstance(value, list | tuple | set | frozenset):
        for item in value:  # pyright: ignore[reportUnknownVariableType]
            yield from _requirements_in(item)
    elif hasattr(value, "prefer"):
        yield from _requirements_in(value.prefer)
    elif hasattr(value, "weight"):
        yield from _requirements_in(value.requirement)

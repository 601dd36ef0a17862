"""Keeps the digest (hash) of a command the same across releases when a program passes requirements as objects.

The digest covers the job's options, which hold `str()` of each requirement object. That text has changed between
releases for some numbers and versions, so this module replaces it with a stable text before hashing.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, cast

from ..jobs.options import JobOptions
from ..late_imports import imported


def with_digest_texts(job: JobOptions, require: object, options: object) -> JobOptions:
    """Returns the job's options for hashing, with the text of each requirement object replaced by a stable text.

    `require` and `options` are the arguments as the program passed them, before conversion to text.
    """
    rules = dict(job.rules)
    if "prefer" in rules:
        texts = _stable_texts(options)
        rules["prefer"] = [_with_text(preference, texts) for preference in rules["prefer"]]
    return job.but(require=_stable_texts(require).get(job.require, job.require), rules=rules)


def with_listed_preferences(options: Any) -> Any:
    """Returns a map of options whose `prefer` can be read twice, even if the program has passed a generator."""
    if hasattr(options, "keys") and isinstance(prefer := dict(options).get("prefer"), Iterator):
        return {**options, "prefer": list(cast("Iterator[object]", prefer))}
    return options


def _stable_texts(argument: object) -> dict[str | None, str]:
    """Maps the printed text of each requirement object in an argument to its stable text."""
    return {
        str(wanted): imported("shoal.capabilities.requirement.digest_text").digest_text(wanted.constraints)
        for wanted in _requirements_in(argument)
    }


def _with_text(preference: dict[str, Any], texts: dict[str | None, str]) -> dict[str, Any]:
    wanted = preference["requirement"]
    # A requirement that is stored as a list of terms has no text to replace.
    if not isinstance(wanted, str):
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
    elif hasattr(value, "prefer"):
        yield from _requirements_in(value.prefer)
    elif hasattr(value, "weight"):
        yield from _requirements_in(value.requirement)
    elif hasattr(value, "__iter__") and not isinstance(value, str):
        for item in value:
            yield from _requirements_in(item)

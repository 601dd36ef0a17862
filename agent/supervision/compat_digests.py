"""Keeps the digest (hash) of a command the same across releases when a program passes requirements as objects.

The digest covers the job's options, which hold `str()` of each requirement object. That text has changed between
releases for some numbers and versions, so this module replaces it with a stable text before hashing.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, cast

from ..jobs.options import JobOptions
from ..late_imports import imported


def with_digest_texts(job: JobOptions, require: object, options: object) -> JobOptions:
    """Returns the job's options for hashing, with the text of each requirement object replaced by a stable text.

    `require` and `options` are the arguments as the program passed them, before conversion to text.
    """
    rules = dict(job.rules)
    if "prefer" in rules:
        rules["prefer"] = list(rules["prefer"])
        for at, given in enumerate(_preferences_in(options)):
            preference = rules["prefer"][at]
            text = _stable_text(preference["requirement"], _field(given, "requirement"))
            rules["prefer"][at] = {**preference, "requirement": text}
    return job.but(require=_stable_text(job.require, require), rules=rules)


def with_listed_preferences(options: Any) -> Any:
    """Returns a map of options whose `prefer` can be read twice, even if the program has passed a generator."""
    if hasattr(options, "keys") and isinstance(prefer := dict(options).get("prefer"), Iterator):
        return {**options, "prefer": list(cast("Iterator[object]", prefer))}
    return options


def _field(value: Any, name: str) -> Any:
    """Returns a field of a map, or of an object such as `Options` or `Preference`; None if there is no such field."""
    if hasattr(value, "keys"):
        return dict(value).get(name)
    return getattr(value, name, None)


def _preferences_in(options: object) -> Iterable[object]:
    prefer = _field(options, "prefer")
    return () if prefer is None else prefer


def _stable_text(converted: Any, given: Any) -> Any:
    """Returns the stable text if `given` is a `PlacementRequirement` that was converted to text; else `converted`."""
    if not (isinstance(converted, str) and hasattr(given, "satisfied_by") and hasattr(given, "constraints")):
        return converted
    return imported("shoal.capabilities.requirement.digest_text").digest_text(given.constraints)

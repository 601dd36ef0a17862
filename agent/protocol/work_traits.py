"""What a request for a claim, or for its explanation, says about the work that will run.

Placement treats submitted jobs and workers differently from other claims. On the wire, both facts are names in the
argument `features`, because an agent refuses an argument that it does not know. Only this module knows that encoding.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from ...capabilities.record.release_features import FEATURES

_SUBMITTED, _WORKER = "submit", "publish"
TRAIT_NAMES = (_SUBMITTED, _WORKER)
"""The names in the argument `features` that state a fact, and demand nothing of a release."""


class WorkTraits(NamedTuple):
    """The kind of work that a request is for, and what it needs of a node's release."""

    is_submitted_job: bool = False
    """True if a job queue runs the work, as for `submit` and for the command of `supervise`."""
    is_worker: bool = False
    required_features: tuple[str, ...] = ()
    """Names from `FEATURES`."""

    @classmethod
    def from_arguments(cls, arguments: Mapping[str, Any]) -> WorkTraits:
        names = arguments.get("features", ())
        return cls(_SUBMITTED in names, _WORKER in names, tuple(name for name in sorted(FEATURES) if name in names))

    def to_arguments(self) -> dict[str, list[str]]:
        names = list(self.required_features)
        if self.is_worker:
            names.append(_WORKER)
        if self.is_submitted_job:
            names.append(_SUBMITTED)
        return {"features": names} if names else {}

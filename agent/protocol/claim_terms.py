"""The terms of a claim: its arguments other than the demand, each declared once.

The agent derives from `TERMS` which arguments each call takes, what `reserve` passes on to the node that it chooses,
and what the reference leaves out. Agents and job commands derive what an older agent must not be sent.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...capabilities.record.release_features import FEATURES, is_older
from ...capabilities.values.checks import (
    Check,
    as_check,
    check_name,
    flag,
    integer,
    list_of,
    one_of,
    text,
    whole_number,
)
from ...capabilities.values.errors import ValueRefused

ID_BYTES = 128
# Limit of a lease in seconds. Without it, a claim that its owner forgot would block resources forever.
LONGEST_TTL_SECONDS = 7 * 86400.0
_NOTE_BYTES = 256
_JOB_BYTES = 64
_LONGEST_SECONDS = 1 << 31
_MAX_TASKS = 1_000_000

_RESERVING = ("reserve", "reserve_held")
_HANDING_OVER = ("claim", *_RESERVING)
_CLAIMING = (*_HANDING_OVER, "claim_held")


class Term:
    """One argument, which agents know from the release `since` on, and the `calls` that take it.

    A term of `claim` is also a field of `ClaimRequest`. A term of `ticket` tells a node's wait queue about a waiter.
    """

    def __init__(  # noqa: PLR0913 - a row of the table
        self,
        name: str,
        check: Check,
        default: object,
        *,
        since: str,
        calls: tuple[str, ...] = _CLAIMING,
        is_secret: bool = False,
        is_internal: bool = False,
        divides_waiters: bool = False,
    ) -> None:
        self.name: str = name
        self.check: Check = check
        self.default: object = default
        self.since: str = since
        self.calls: tuple[str, ...] = calls
        self.is_secret: bool = is_secret
        """True if the value is never logged."""
        self.is_internal: bool = is_internal
        """True if only shoal's own processes send the term, so that the reference leaves it out."""
        self.divides_waiters: bool = divides_waiters
        """True if a node's answer depends on the value, so that requests which differ in it share no wait group."""


@as_check({"type": "number", "minimum": 0, "maximum": _LONGEST_SECONDS})
def _seconds(value: Any, path: str) -> float:
    if type(value) not in (int, float) or not 0 <= value <= _LONGEST_SECONDS:
        raise ValueRefused(path, f"a number of seconds, at most {_LONGEST_SECONDS}", value)
    return float(value)


_SOME_SECONDS = _seconds.where(bool, "more than 0 seconds")
_JOB = text(_JOB_BYTES).where(str.isprintable, "printable text")
_FEATURES = list_of(one_of(*FEATURES), max_items=len(FEATURES))

TERMS = (
    Term("ttl_s", whole_number(1, int(LONGEST_TTL_SECONDS)), 60, since="0.1.0", calls=(*_CLAIMING, "place_claim")),
    Term("hold", flag, default=False, since="0.1.0", calls=("claim", "claim_held", "place_claim")),
    Term("note", text(_NOTE_BYTES, empty=True), "", since="0.1.0", calls=(*_CLAIMING, "place_claim", "ticket")),
    Term("handover", text(ID_BYTES), "", since="0.2.0", calls=_HANDING_OVER, is_secret=True),
    Term("time_s", _SOME_SECONDS, None, since="0.3.0"),
    Term("grace_s", _seconds, None, since="0.3.0"),
    Term("graceful", flag, default=False, since="0.8.0"),
    # The id of the group whose copy this claim is. Ids alone do not tell: llama-3.0 and llama-3.1 may be unrelated.
    Term("group", text(ID_BYTES), "", since="0.8.0", calls=("claim",), is_internal=True),
    Term("job", _JOB, "", since="0.3.0", calls=(*_CLAIMING, "ticket")),
    Term("adopt_s", _SOME_SECONDS, None, since="0.3.0", calls=_HANDING_OVER, is_internal=True),
    Term("attached", flag, default=False, since="0.3.0", calls=_HANDING_OVER),
    # How many tasks wait behind this request, itself included.
    Term("tasks", integer(1, _MAX_TASKS), 1, since="0.3.0", calls=("reserve_held",), is_internal=True),
    Term("extendable", flag, default=False, since="0.4.0", calls=_HANDING_OVER, is_internal=True),
    Term("features", _FEATURES, (), since="0.4.0", calls=_RESERVING, is_internal=True),
    Term(
        "worker",
        check_name,
        "",
        since="0.5.0",
        calls=(*_HANDING_OVER, "ticket"),
        is_internal=True,
        divides_waiters=True,  # a node may keep capacity for this name alone
    ),
    # Makes a `worker` an on-demand one, which its node stops after these seconds without a request.
    Term(
        "idle_limit_s",
        _SOME_SECONDS,
        None,
        since="0.8.0",
        calls=(*_HANDING_OVER, "ticket"),
        is_internal=True,
        divides_waiters=True,
    ),
    # Two on-demand workers that both have it evict each other rather than squeeze a model (`placement/models/waking`).
    Term("takes_turns", flag, default=False, since="0.9.0", calls=_HANDING_OVER, is_internal=True),
    # An on-demand model whose estimate has proven too low shares its GPU with no other on-demand worker.
    Term("alone", flag, default=False, since="0.9.0", calls=_RESERVING, is_internal=True),
)


def terms_for(call: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments that are terms of the call, without unset terms such as an empty `note`."""
    given = [(term, arguments[term.name]) for term in TERMS if call in term.calls and term.name in arguments]
    return {term.name: value for term, value in given if value or value != term.default}


def known_to(version: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments without the terms that an agent of this version would refuse."""
    unknown = {term.name for term in TERMS if term.name in arguments and is_older(version, term.since)}
    return {name: value for name, value in arguments.items() if name not in unknown}

"""Declares the options (*terms*) of a claim: its arguments other than the requested resources.

Each option is declared once, in `TERMS`. From that table, the agent derives which arguments each API call takes, which
ones `reserve` forwards to the chosen node, and which ones the API reference omits. Agents and job commands also derive
which arguments must not be sent to an older agent.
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
# The longest lease in seconds. Without this limit, a forgotten claim could block resources forever.
LONGEST_TTL_SECONDS = 7 * 86400.0
_NOTE_BYTES = 256
_JOB_BYTES = 64
_LONGEST_SECONDS = 1 << 31
_MAX_TASKS = 1_000_000

_RESERVE_CALLS = ("reserve", "reserve_held")
_HANDOVER_CALLS = ("claim", *_RESERVE_CALLS)
_CLAIM_CALLS = (*_HANDOVER_CALLS, "claim_held")


class ClaimOption:
    """The declaration of one optional argument of a claim request, such as `ttl_s`.

    `since` is the first release of shoal whose agents accept the argument, and `calls` names the API calls that take
    it. An argument of the call `claim` is also a field of `ClaimRequest`. An argument of the call `ticket` describes a
    waiting request to a node's wait queue.
    """

    def __init__(  # noqa: PLR0913 - a row of the table
        self,
        name: str,
        check: Check,
        default: object,
        *,
        since: str,
        calls: tuple[str, ...] = _CLAIM_CALLS,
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
        """True if the argument's value must never be logged."""
        self.is_internal: bool = is_internal
        """True if only shoal's own processes send this argument. The API reference omits such arguments."""
        self.divides_waiters: bool = divides_waiters
        """True if this argument can affect whether a node grants the claim.

        Requests that differ in such an argument must wait separately, and not as one group of identical requests.
        """


@as_check({"type": "number", "minimum": 0, "maximum": _LONGEST_SECONDS})
def _check_seconds(value: Any, path: str) -> float:
    if type(value) not in (int, float) or not 0 <= value <= _LONGEST_SECONDS:
        raise ValueRefused(path, f"a number of seconds, at most {_LONGEST_SECONDS}", value)
    return float(value)


_POSITIVE_SECONDS = _check_seconds.where(bool, "more than 0 seconds")
_JOB = text(_JOB_BYTES).where(str.isprintable, "printable text")
_FEATURES = list_of(one_of(*FEATURES), max_items=len(FEATURES))

TERMS = (
    ClaimOption(
        "ttl_s", whole_number(1, int(LONGEST_TTL_SECONDS)), 60, since="0.1.0", calls=(*_CLAIM_CALLS, "place_claim")
    ),
    ClaimOption("hold", flag, default=False, since="0.1.0", calls=("claim", "claim_held", "place_claim")),
    ClaimOption(
        "note", text(_NOTE_BYTES, empty=True), "", since="0.1.0", calls=(*_CLAIM_CALLS, "place_claim", "ticket")
    ),
    ClaimOption("handover", text(ID_BYTES), "", since="0.2.0", calls=_HANDOVER_CALLS, is_secret=True),
    ClaimOption("time_s", _POSITIVE_SECONDS, None, since="0.3.0"),
    ClaimOption("grace_s", _check_seconds, None, since="0.3.0"),
    ClaimOption("graceful", flag, default=False, since="0.8.0"),
    # The id of the gang-scheduled group to which the claim belongs. The group cannot be inferred from claim ids,
    # because llama-3.0 and llama-3.1 may be unrelated claims.
    ClaimOption("group", text(ID_BYTES), "", since="0.8.0", calls=("claim",), is_internal=True),
    ClaimOption("job", _JOB, "", since="0.3.0", calls=(*_CLAIM_CALLS, "ticket")),
    ClaimOption("adopt_s", _POSITIVE_SECONDS, None, since="0.3.0", calls=_HANDOVER_CALLS, is_internal=True),
    ClaimOption("attached", flag, default=False, since="0.3.0", calls=_HANDOVER_CALLS),
    # The number of tasks that the caller is waiting to run, including the task for which this request is made.
    ClaimOption("tasks", integer(1, _MAX_TASKS), 1, since="0.3.0", calls=("reserve_held",), is_internal=True),
    ClaimOption("extendable", flag, default=False, since="0.4.0", calls=_HANDOVER_CALLS, is_internal=True),
    ClaimOption("features", _FEATURES, (), since="0.4.0", calls=_RESERVE_CALLS, is_internal=True),
    ClaimOption(
        "worker",
        check_name,
        "",
        since="0.5.0",
        calls=(*_HANDOVER_CALLS, "ticket"),
        is_internal=True,
        divides_waiters=True,  # A node may reserve capacity for the workers of one particular service.
    ),
    # Makes the claim's worker an on-demand worker, which its node stops after this many seconds without a request.
    ClaimOption(
        "idle_limit_s",
        _POSITIVE_SECONDS,
        None,
        since="0.8.0",
        calls=(*_HANDOVER_CALLS, "ticket"),
        is_internal=True,
        divides_waiters=True,
    ),
    # Lets this on-demand worker evict another on-demand worker that also has this flag, if sharing the GPU would make
    # the model run much worse (see `placement/models/waking`).
    ClaimOption("takes_turns", flag, default=False, since="0.9.0", calls=_HANDOVER_CALLS, is_internal=True),
    # Requests a GPU that no other on-demand worker uses. It is set for a model whose memory estimate has proven too
    # low.
    ClaimOption("alone", flag, default=False, since="0.9.0", calls=_RESERVE_CALLS, is_internal=True),
)


def select_claim_options_for_call(call: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns those of the arguments that are claim options accepted by the API call `call`.

    An option is omitted if its value is both empty and the default, such as an empty `note`.
    """
    options = [(term, arguments[term.name]) for term in TERMS if call in term.calls and term.name in arguments]
    return {term.name: value for term, value in options if value or value != term.default}


def drop_options_newer_than(agent_version: str, arguments: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the arguments without the claim options that an agent of the given version is too old to accept."""
    unknown = {term.name for term in TERMS if term.name in arguments and is_older(agent_version, term.since)}
    return {name: value for name, value in arguments.items() if name not in unknown}

"""Lets the agent that forwarded a claim take it back, without ending a claim that another caller relies on."""

from __future__ import annotations

from collections import deque

from ....placement.resources.usage import MAX_CLAIMS
from .claim import Claim, Denied

# The most attempts that are remembered, to bound memory. An attempt matters for only 5 s, because a call that arrives
# later is refused anyway. If an attempt is forgotten too early, its claim still ends when its lease expires.
_MAX_ATTEMPTS = MAX_CLAIMS


class Attempts:
    """Handles the withdrawal of a forwarded claim. The forwarding agent withdraws a claim if its caller gets no answer.

    A plain release would be wrong in two ways. It travels on another connection, so it can overtake the claim. And the
    call may be one of several with the same claim id: a caller that was answered would lose its GPU without knowing it.
    So each forwarded claim has a random name, its attempt, and only that attempt is withdrawn. Local calls and older
    agents have the attempt "", which is never withdrawn.

    Attempts are not stored on disk, because a restarted agent refuses all calls that were addressed to its earlier run.
    """

    def __init__(self) -> None:
        self._withdrawn: deque[str] = deque(maxlen=_MAX_ATTEMPTS)
        self._sole_attempts: dict[int, str] = {}
        """The attempt that made each claim, by the claim's fence number, until another call repeats or renews it."""

    def check(self, attempt: str) -> None:
        """Raises Denied if this attempt is withdrawn already: the withdrawal arrived before the claim request."""
        if attempt in self._withdrawn:
            raise Denied("the caller has cancelled this claim")

    def granted(self, claim: Claim, attempt: str) -> None:
        """Records which attempt made a new claim, so that withdrawing that attempt can end the claim."""
        self._sole_attempts[claim.fence] = attempt
        if len(self._sole_attempts) > _MAX_ATTEMPTS:
            del self._sole_attempts[next(iter(self._sole_attempts))]

    def used(self, claim: Claim, attempt: str = "") -> None:
        """Records a repeated request or a renewal. Once another call has used the claim, no withdrawal can end it."""
        if self._sole_attempts.get(claim.fence) != attempt:
            self._sole_attempts.pop(claim.fence, None)

    def withdraw(self, claim: Claim | None, attempt: str) -> bool:
        """Notes a withdrawal. Returns True if the claim must end, because only this attempt has asked for it."""
        self._withdrawn.append(attempt)
        return claim is not None and self._sole_attempts.get(claim.fence) == attempt

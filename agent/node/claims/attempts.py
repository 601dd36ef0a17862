"""Lets another agent withdraw a claim request that it forwarded to this node.

A withdrawal never ends a claim that a different request, with the same claim id, is also using.
"""

from __future__ import annotations

from collections import deque

from ....placement.resources.usage import MAX_CLAIMS
from .claim import Claim, ClaimDenied

# The maximum number of attempts (ids of forwarded claim requests) to remember, to bound memory use. An id is needed for
# only 5 s, because a request that is delayed for longer is refused anyway. If an id is forgotten too early, its request
# cannot be withdrawn, but the claim still ends when its lease expires.
_MAX_ATTEMPTS = MAX_CLAIMS


class ForwardedAttempts:
    """Tracks the claim requests that other agents forward to this node, so that each request can be withdrawn.

    An agent withdraws a forwarded request if its caller gets no answer. Simply releasing the claim would be wrong for
    two reasons. First, the release travels on another connection, so it could arrive before the request. Second,
    several requests may use the same claim id, so the release could end a claim that another caller is already using.

    Each forwarded request therefore carries a random id, called its attempt, and a withdrawal applies to that attempt
    only. Requests from local callers and from older agents have the attempt "", which is never withdrawn.

    Attempts are not stored on disk, because a restarted agent refuses all calls that were addressed to its earlier run.
    """

    def __init__(self) -> None:
        self._withdrawn: deque[str] = deque(maxlen=_MAX_ATTEMPTS)
        self._sole_attempts: dict[int, str] = {}
        """Maps a claim's serial number (`fence`) to the id of the request that created the claim.

        The entry is removed when a different request asks for the same claim or renews it.
        """

    def check_not_withdrawn(self, attempt: str) -> None:
        """Raises Denied if the request with the id `attempt` was withdrawn before it arrived here."""
        if attempt in self._withdrawn:
            raise ClaimDenied("the caller has cancelled this claim")

    def record_grant(self, claim: Claim, attempt: str) -> None:
        """Records the id (`attempt`) of the request that created a claim. Withdrawing that request ends the claim."""
        self._sole_attempts[claim.fence] = attempt
        if len(self._sole_attempts) > _MAX_ATTEMPTS:
            del self._sole_attempts[next(iter(self._sole_attempts))]

    def record_use(self, claim: Claim, attempt: str = "") -> None:
        """Records that a claim was requested again or renewed.

        If this was done by any request other than the one that created the claim, another caller may rely on the claim.
        From then on, withdrawing a request no longer ends the claim.
        """
        if self._sole_attempts.get(claim.fence) != attempt:
            self._sole_attempts.pop(claim.fence, None)

    def withdraw(self, claim: Claim | None, attempt: str) -> bool:
        """Records that the request with the id `attempt` is withdrawn.

        Returns True if `claim` must now end, because that request created it and no other request has used it.
        """
        self._withdrawn.append(attempt)
        return claim is not None and self._sole_attempts.get(claim.fence) == attempt

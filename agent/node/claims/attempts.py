"""Handles the withdrawal of a forwarded claim. The forwarding agent withdraws a claim if its caller gets no answer.

A plain release would be wrong in two ways. It travels on another connection, so it can overtake the claim. And the
call may be one of several with the same claim id: a caller that was answered would lose its GPU without knowing it.
So each forwarded claim has a random name, its attempt, and only that attempt is withdrawn.

Nothing is stored on disk, because a restarted agent refuses all calls for its earlier run.
"""

from __future__ import annotations

from collections import deque

from .ledger import MOST_CLAIMS, Claim, Denied

# Limit of remembered attempts. An attempt matters for 5 s; after that, its call is refused as late. If an attempt is
# forgotten, its claim ends by expiry.
_MOST_ATTEMPTS = MOST_CLAIMS


class Attempts:
    """The latest attempts on this node. Local calls and older agents have the attempt "", which is never withdrawn."""

    def __init__(self) -> None:
        self._withdrawn: deque[str] = deque(maxlen=_MOST_ATTEMPTS)
        self._only: dict[int, str] = {}
        """Fence -> attempt, for claims that no other call has repeated or renewed; oldest first."""

    def check(self, attempt: str) -> None:
        """Raises Denied if this attempt is withdrawn already: the withdrawal arrived before the claim request."""
        if attempt in self._withdrawn:
            raise Denied("the caller has cancelled this claim")

    def granted(self, claim: Claim, attempt: str) -> None:
        """Notes the attempt that made a new claim."""
        self._only[claim.fence] = attempt
        if len(self._only) > _MOST_ATTEMPTS:
            del self._only[next(iter(self._only))]

    def used(self, claim: Claim, attempt: str = "") -> None:
        """Records a repeated request or a renewal. Once another call has used the claim, no withdrawal can end it."""
        if self._only.get(claim.fence) != attempt:
            self._only.pop(claim.fence, None)

    def withdraw(self, claim: Claim | None, attempt: str) -> bool:
        """Notes a withdrawal. Returns True if the claim must end, because only this attempt has asked for it."""
        self._withdrawn.append(attempt)
        return claim is not None and self._only.get(claim.fence) == attempt

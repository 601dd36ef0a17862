"""Divides a limited resource, such as connections or memory, among users, so that no user can take all of it.

A user's total may not exceed the amount that is still free. So a single user can get half, two users can get a third
each, and some is always left for the next user. A fixed limit per user would either be too low for one busy program, or
let two users take everything.

The rule is from Choudhury and Hahne, "Dynamic Queue Length Thresholds", 1998, with alpha = 1.

The module `socket.admission` uses this for connections, and the call registry uses it for the bytes that are buffered
for slow clients.
"""

from __future__ import annotations


class FairShareLimiter:
    """Tracks how much of a limited resource each user holds, and keeps any one user from taking all of it."""

    def __init__(self, total: int) -> None:
        self.total = total
        self.held: int = 0
        self.held_by_uid: dict[int, int] = {}
        """The amount that each user holds, keyed by uid. Users who hold nothing have no entry."""

    def try_allocate(self, uid: int, amount: int = 1, *, overdraft: int = 0) -> bool:
        """Allocates `amount` more of the resource to the user and returns True, or allocates nothing and returns False.

        Normally a user may hold no more than is still free. A nonzero `overdraft` is for privileged users: it lifts
        that rule, and lets the allocation exceed the resource's capacity by up to `overdraft`.
        """
        free = self.total - self.held
        held_by_user = self.held_by_uid.get(uid, 0)
        exceeds_total = amount > free + overdraft
        exceeds_user_limit = not overdraft and held_by_user + amount > free
        if exceeds_total or exceeds_user_limit:
            return False
        self.held += amount
        self.held_by_uid[uid] = held_by_user + amount
        return True

    def release(self, uid: int, amount: int = 1) -> None:
        """Releases `amount` of the resource that the user holds, making it available to all users."""
        self.held -= amount
        still_held = self.held_by_uid[uid] - amount
        if still_held:
            self.held_by_uid[uid] = still_held
        else:
            del self.held_by_uid[uid]


class UserAllocation:
    """A resizable allocation from a resource that users share, such as the buffer memory of one connection."""

    def __init__(self, shares: FairShareLimiter, uid: int) -> None:
        self._shares = shares
        self._uid = uid
        self.amount: int = 0

    def resize(self, amount: int) -> bool:
        """Grows or shrinks this allocation to `amount`, and returns True.

        Returns False and changes nothing if growing would exceed the user's limit.
        """
        increase = amount - self.amount
        if increase > 0 and not self._shares.try_allocate(self._uid, increase):
            return False
        if increase < 0:
            self._shares.release(self._uid, -increase)
        self.amount = amount
        return True

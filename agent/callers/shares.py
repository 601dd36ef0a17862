"""Divides a limited amount among users, so that no user can take all of it.

A user may hold as much as is still free (Choudhury and Hahne, "Dynamic Queue Length Thresholds", 1998, with alpha = 1).
One user alone gets half, two get a third each, and something is always free for the next one. A fixed limit for each
user would be too low for a single runtime, or would let two users take everything.

`socket.admission` uses a `Shares` for connections, and the registry uses one for the bytes buffered for slow clients.
"""

from __future__ import annotations


class Shares:
    """A limited amount, `total`, and how much of it each user holds, by uid."""

    def __init__(self, total: int) -> None:
        self.total = total
        self.held: int = 0
        self.users: dict[int, int] = {}
        """The amount held, by uid. Users who hold nothing have no entry."""

    def take(self, user: int, amount: int = 1, *, beyond: int = 0) -> bool:
        """Gives the user `amount` more, or nothing. Returns True when it was given.

        `beyond`: if not 0, the per-user limit does not apply, and the total may be exceeded by this much.
        """
        free = self.total - self.held
        mine = self.users.get(user, 0)
        if amount > free + beyond or (not beyond and mine + amount > free):
            return False
        self.held += amount
        self.users[user] = mine + amount
        return True

    def give_back(self, user: int, amount: int = 1) -> None:
        """Releases `amount` of what the user holds."""
        self.held -= amount
        rest = self.users[user] - amount
        if rest:
            self.users[user] = rest
        else:
            del self.users[user]


class Hold:
    """The part of a shared amount that one holder has, for example a connection."""

    def __init__(self, shares: Shares, user: int) -> None:
        self._shares = shares
        self._user = user
        self.amount: int = 0

    def resize(self, amount: int) -> bool:
        """Changes the held amount. Returns False, without a change, when the user's share does not allow it."""
        more = amount - self.amount
        if more > 0 and not self._shares.take(self._user, more):
            return False
        if more < 0:
            self._shares.give_back(self._user, -more)
        self.amount = amount
        return True

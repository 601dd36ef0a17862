"""Replay protection: which counters of which senders (salts) were received."""

from __future__ import annotations

from collections import OrderedDict

# Number of packets by which one sender's packets may overtake each other. Older ones are refused.
WINDOW = 1024
# Limit of remembered salts: two per peer, for about 2000 peers. Packets of a forgotten salt could be replayed. Replayed
# membership news changes nothing, but the handler of `effects.AnswerCall` must refuse replayed calls itself.
MOST_SALTS = 4096


class ReplayWindows:
    """The received counters of each salt. The salt that was heard least recently is forgotten first."""

    def __init__(self) -> None:
        self._seen: OrderedDict[bytes, tuple[int, int]] = OrderedDict()

    def __len__(self) -> int:
        return len(self._seen)

    def fresh(self, salt: bytes, counter: int) -> bool:
        """Records an authenticated packet. Returns False when it was received before, or is older than the window."""
        seen = self._seen
        highest, marks = seen.get(salt, (counter, 0))
        ahead = counter - highest
        if ahead > 0:
            # Bit i of the marks stands for the counter `highest - i`.
            marks = 1 if ahead >= WINDOW else ((marks << ahead) | 1) & ((1 << WINDOW) - 1)
            seen[salt] = (counter, marks)
        elif ahead <= -WINDOW or marks >> -ahead & 1:
            return False
        else:
            seen[salt] = (highest, marks | 1 << -ahead)
        seen.move_to_end(salt)
        if len(seen) > MOST_SALTS:
            seen.popitem(last=False)
        return True

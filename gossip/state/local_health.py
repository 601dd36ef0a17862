"""Local health: how slowly this node runs (Lifeguard's local health multiplier), and whether it hears anybody."""

from __future__ import annotations

# Limit of the multiplier: deadlines become at most nine times as long. A slower node has practically stopped.
WORST = 8


class LocalHealth:
    """Local health and isolation of this node. Times are the caller's clock, in seconds."""

    def __init__(self) -> None:
        self.score: int = 0
        self.last_contact: float | None = None
        """Time when the last valid packet arrived; None before the first."""
        self.isolated: bool = False

    @property
    def stretch(self) -> int:
        """Factor for the probe interval and its deadlines."""
        return 1 + self.score

    def worsen(self, by: int = 1) -> None:
        """Raises the multiplier after a refutation, a late event loop, or missing nacks. `by` may be negative."""
        self.score = min(WORST, max(0, self.score + by))

    def improve(self) -> None:
        """Lowers the multiplier, after a probe that was answered."""
        self.score = max(0, self.score - 1)

    def note_contact(self, now: float) -> bool:
        """Records a valid packet. Returns True if it ends isolation."""
        self.last_contact = now
        ended, self.isolated = self.isolated, False
        return ended

    def silence(self, now: float) -> float:
        """Returns the seconds since the last valid packet; 0 for a node that never received one."""
        return 0.0 if self.last_contact is None else now - self.last_contact

    def listen(self, now: float, shortest: float) -> bool:
        """Marks this node as isolated after `shortest` seconds without a packet. Returns True if it was not before."""
        began = not self.isolated and self.silence(now) >= shortest
        self.isolated = self.isolated or began
        return began

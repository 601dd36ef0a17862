"""`TaskAttempt`: one try of a task under its claims, and what the news of its copies mean for the task. No I/O."""

from __future__ import annotations

from ..messages import CANCELLED, LOST, TIMEOUT, CopyEnded
from ..values import Plain
from .batch import DONE, FAILED, WAITING

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence

    from ..detached.orders import CopyNews
    from ..job import JobTerms


class TaskAttempt(Plain):
    """An attempt whose copies have not all ended. The sequences are by rank; `logs` has b"" until a copy has begun.

    `verdict`: the end of the first copy that failed, or else of the last one. `failed_rank`: which copy that was.
    """

    claim_id: str
    job: int
    task: int
    node_ids: Sequence[str]
    nodes: Sequence[str]
    logs: Sequence[bytes]
    open_ranks: Sequence[int]
    memory_mb: int = 0
    gpu_memory_mb: int = 0
    started_at: float | None = None
    is_cancelled: bool = False
    verdict: CopyEnded | None = None
    failed_rank: int | None = None
    wall_ms: int = 0
    peak_mb: int = 0
    peak_gpu_mb: int = 0

    def key(self, rank: int) -> str:
        return f"{self.claim_id}.{rank}"

    @property
    def has_begun(self) -> bool:
        return any(self.logs)

    @property
    def must_end(self) -> bool:
        return self.is_cancelled or self.failed_rank is not None

    def after(self, rank: int, news: CopyNews) -> TaskAttempt:
        """Returns the attempt with the news of one copy."""
        if rank not in self.open_ranks:
            return self
        attempt, end = self, news.ended
        if news.started is not None and not (end is not None and end.skip):
            logs = [*self.logs]
            logs[rank] = news.log or logs[rank] or b"/dev/null"
            attempt = self.but(logs=logs, started_at=self.started_at or news.started.at or None)
        if end is None:
            return attempt
        if self.failed_rank is None:
            attempt = attempt.but(verdict=end, failed_rank=rank if end.code or end.wall_ms is None else None)
        return attempt.but(
            open_ranks=[other for other in self.open_ranks if other != rank],
            wall_ms=max(self.wall_ms, end.wall_ms or 0),
            peak_mb=max(self.peak_mb, end.peak_mb),
            peak_gpu_mb=max(self.peak_gpu_mb, end.peak_gpu_mb or 0),
        )

    def outcome(self, terms: JobTerms) -> tuple[str, int | None, str]:
        """Returns the task's state, exit code and reason after the last copy. `WAITING`: no copy has begun."""
        end, rank = self.verdict or CopyEnded(code=0), self.failed_rank
        code = None if end.wall_ms is None or end.problem else end.code
        if rank is None:
            return DONE, 0, end.but(peak_gpu_mb=self.peak_gpu_mb).gpu_excess(self.gpu_memory_mb)
        if self.is_cancelled or end.cause == CANCELLED:
            return CANCELLED, code, "cancelled by you" if self.is_cancelled else "its claim was cancelled"
        if not self.has_begun:
            return WAITING, None, ""
        where = f"copy {rank} on {self.nodes[rank]}: " if len(self.nodes) > 1 else ""
        if end.cause == TIMEOUT:
            return TIMEOUT, code, terms.time_up_text
        if code is None:
            return LOST, None, where + (end.text or "its node has no record of it")
        return FAILED, code, where + _why_failed(code)


def _why_failed(code: int) -> str:
    known = {126: "cannot be executed", 127: "command not found", 137: "SIGKILL, perhaps for want of memory"}
    return f"exit code {code}" + (f" ({known[code]})" if code in known else "")

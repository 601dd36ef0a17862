"""`JobClient`: the clients' waiting loop and lease, for claims that another process takes over."""

from __future__ import annotations

import math
import os

from ..client.client import Client
from ..client.requests import given
from ..errors import BadArgument, ShoalError

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any

    from ..client.hints import Answers
    from ..client.methods.holding import Lease
    from .job import ClaimRow, JobSpec
    from .messages import CopyEnded

# Arguments that an agent of release 0.2 refuses. A job runs without them, because its keeper watches the time too.
_NEWER = ("time_s", "grace_s", "adopt_s", "job", "tasks")


def new_secret() -> str:
    return os.urandom(16).hex()


def job_request(spec: JobSpec, claim_id: str, avoid: list[str]) -> dict[str, Any]:
    """Returns the arguments of `reserve_held` for one try of a job, except those about waiting."""
    options = dict(spec.request.get("options", {}))
    if avoid:
        options["avoid"] = [*options.get("avoid", ()), *avoid]
    limit = given(time_s=spec.terms.time_s, grace_s=spec.terms.grace_s, options=options or None)
    return {**spec.request, **limit, "claim_id": claim_id, "handover": new_secret()}


def waiting(seconds: float, waited: float = 0.0) -> dict[str, Any]:
    """Returns the arguments with which a request waits that long. `waited` keeps its place in line."""
    return {"wait_s": True if seconds == math.inf else seconds, "waited_s": waited} if seconds > 0 else {}


class JobClient(Client):
    """A client for the processes of jobs."""

    def wait_in_line(
        self, args: Mapping[str, Any], on_wait: Callable[[str, float], object] | None = None
    ) -> tuple[Answers, dict[str, Any]]:
        """Returns the stream that holds the claims until the caller closes it, and the answer. Raises NotReserved."""
        try:
            return self._granted(dict(args), on_wait)
        except BadArgument as error:
            if "handover" not in args or error.details.get("path") not in _NEWER or not self._is_older():
                raise
        return self._granted({name: value for name, value in args.items() if name not in _NEWER}, on_wait)

    def _is_older(self) -> bool:
        return self.version().startswith("0.2.")

    def maintain(self, lease: Lease) -> None:
        """Takes the claims up, and holds them until they are lost."""
        self._maintain(None, lease)

    def record_run(self, name: str, claim: ClaimRow, end: CopyEnded) -> str:
        """Lets a run steer the user's later jobs of this name. Returns why that failed, or ""."""
        measures = {"success": end.code == 0, "wall_ms": end.wall_ms, "peak_ram_mb": end.peak_mb}
        try:
            self.call("observe_own", {"node": claim["node_id"], "task": {"workload_class": name}, **measures})
        except ShoalError as error:
            return error.message
        return ""

"""Binds a claim to the process of an actor, for all runtimes.

The creator reserves with a secret, and sends it to the actor's process. That process adopts the claim through the agent
of its own node. From then on the claim lasts as long as that process, whatever happens to the creator.
"""

from __future__ import annotations

import contextlib
import math
import os
import secrets
import signal
import threading
import time
from collections.abc import Generator
from typing import TYPE_CHECKING, NamedTuple

from ..client.claim import Claim
from ..client.client import Client
from ..client.environment import environment_for
from ..client.methods.holding import notice_seconds
from ..client.requests import requirement_text, with_requirement
from ..errors import TryAgain

if TYPE_CHECKING:
    from ..client.hints import ReserveKeywords

# The blocks of this process's claims. They are never left: the agent releases a claim when its process has ended.
_for_life = contextlib.ExitStack()
# Seconds from SIGTERM to SIGKILL for an actor whose claim is lost. Programs save their checkpoints within them.
_GRACE_SECONDS = 10.0
# Seconds before the owner ends a claim by which its actor must be dead.
_LIMIT_MARGIN_SECONDS = 0.1


class ActorClaim(NamedTuple):
    """A claim on its way to an actor. `secret` lets the actor adopt it."""

    claim: Claim
    secret: str

    def select(self, *, keeps_threads: bool = False) -> None:
        """Gives this process the claim's environment.

        `keeps_threads`: an inherited OMP_NUM_THREADS is the user's. Ray and Dask set it to a default of their own.
        """
        inherited = dict(os.environ)
        if not keeps_threads and "OMP_NUM_THREADS" in self.claim.env:
            inherited.pop("OMP_NUM_THREADS", None)
        environment = environment_for(self.claim, inherited)
        for name in os.environ.keys() - environment.keys():
            del os.environ[name]
        os.environ.update(environment, SHOAL_NODE=self.claim.node, SHOAL_CLAIM=self.claim.claim_id)

    def adopt(self, *, keeps_threads: bool = False) -> None:
        """Holds the claim until this process ends, and selects its GPUs. Ends the process with the claim."""
        shoal = _for_life.enter_context(Client(self.claim["launch"]["socket"]))
        dead_by = self._limit(shoal) - _LIMIT_MARGIN_SECONDS
        (claim,) = _for_life.enter_context(
            shoal.keep([Claim(self.claim, notice_s=_GRACE_SECONDS)], handover=self.secret)
        )
        self.select(keeps_threads=keeps_threads)
        threading.Thread(target=_end_with, args=(claim, dead_by), name="shoal-claim", daemon=True).start()

    def _limit(self, shoal: Client) -> float:
        """Returns the monotonic time of the claim's limit. The agent is asked, because the way here has used some."""
        now, claims = time.monotonic(), shoal.claims() if self.claim.get("limit_s") else ()
        seconds = next((each.get("limit_s") for each in claims if each.claim_id == self.claim.claim_id), None)
        return math.inf if seconds is None else now + seconds


def _end_with(claim: Claim, dead_by: float) -> None:
    """Ends this process when the claim is lost, and before its time limit, at which the next waiter gets the GPUs."""
    notice = notice_seconds(min(claim["ttl_s"], claim.get("limit_s") or math.inf))
    is_lost = claim.lost.wait(None if dead_by == math.inf else dead_by - notice - time.monotonic())
    if is_lost:
        notice = notice_seconds(claim["ttl_s"], _GRACE_SECONDS)
    why = f"is lost: {claim.lost_reason}" if is_lost else "reaches its time limit"
    with contextlib.suppress(OSError):
        os.write(2, f"shoal: ending this actor, because its claim {why}\n".encode())
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(max(0.0, min(notice, dead_by - time.monotonic())))
    os.kill(os.getpid(), signal.SIGKILL)


@contextlib.contextmanager
def reserved(
    shoal: Client | None, runtime: str, cluster: str | None, wanted: ReserveKeywords
) -> Generator[tuple[ActorClaim, str]]:
    """Reserves a node that has the runtime, with the role `cluster`. Yields the claim, and the runtime's handle there.

    The claim is released at the end of the block, unless an actor has adopted it.
    """
    term = f"runtime({runtime})" if cluster is None else f"runtime({runtime}, role={cluster})"
    own, secret = requirement_text(with_requirement(wanted).get("requirement") or "").strip(), secrets.token_hex(16)
    asked: ReserveKeywords = {
        **wanted,
        "requirement": None,
        "require": f"({own}), {term}" if own else term,
        "handover": secret,
    }
    with Client() if shoal is None else contextlib.nullcontext(shoal) as client, client.reserve(**asked) as claim:
        instances = client.show(claim.node_id).runtimes
        handles = [each.handle for each in instances if each.runtime == runtime and cluster in (None, *each.roles)]
        if not handles:
            raise TryAgain(f"{runtime} has just ended on {claim.node}")
        yield ActorClaim(Claim(claim), secret), secrets.choice(handles)

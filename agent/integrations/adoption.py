"""Binds a claim to the process of an actor, for all runtimes.

The creator reserves with a secret, and sends it to the actor's process. That process adopts the claim through the agent
of its own node. From then on the claim lasts as long as that process, whatever happens to the creator.
"""

from __future__ import annotations

import contextlib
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
from ..client.requests import requirement_text
from ..errors import TryAgain

if TYPE_CHECKING:
    from ..client.hints import ReserveKeywords

# The blocks of this process's claims. They are never left: the agent releases a claim when its process has ended.
_for_life = contextlib.ExitStack()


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
        """Holds the claim until this process ends, and selects its GPUs. Ends the process if the claim is lost."""
        shoal = _for_life.enter_context(Client(self.claim["launch"]["socket"]))
        (claim,) = _for_life.enter_context(shoal.keep([self.claim], handover=self.secret))
        self.select(keeps_threads=keeps_threads)
        threading.Thread(target=_end_when_lost, args=(claim,), name="shoal-claim", daemon=True).start()


def _end_when_lost(claim: Claim) -> None:
    claim.lost.wait()
    with contextlib.suppress(OSError):
        os.write(2, f"shoal: ending this actor, because its claim is lost: {claim.lost_reason}\n".encode())
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(notice_seconds(claim["ttl_s"]))
    os.kill(os.getpid(), signal.SIGKILL)


@contextlib.contextmanager
def reserved(
    shoal: Client | None, runtime: str, cluster: str | None, wanted: ReserveKeywords
) -> Generator[tuple[ActorClaim, str]]:
    """Reserves a node that has the runtime, with the role `cluster`. Yields the claim, and the runtime's handle there.

    The claim is released at the end of the block, unless an actor has adopted it.
    """
    term = f"runtime({runtime})" if cluster is None else f"runtime({runtime}, role={cluster})"
    own, secret = requirement_text(wanted.get("require") or "").strip(), secrets.token_hex(16)
    asked: ReserveKeywords = {**wanted, "require": f"({own}), {term}" if own else term, "handover": secret}
    with Client() if shoal is None else contextlib.nullcontext(shoal) as client, client.reserve(**asked) as claim:
        instances = client.show(claim.node_id).runtimes
        handles = [each.handle for each in instances if each.runtime == runtime and cluster in (None, *each.roles)]
        if not handles:
            raise TryAgain(f"{runtime} has just ended on {claim.node}")
        yield ActorClaim(Claim(claim), secret), secrets.choice(handles)

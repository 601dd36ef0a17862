"""`Renewer`: renews the claims of a connected caller, tells how long they are safe, and releases them at the end.

An error that can pass is retried as long as the lease lasts, so a restart of a claim's node ends nothing.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import AsyncGenerator, Callable, Generator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import trio

from ...cluster.subscriptions import NodeEvent
from ...errors import NoPermission, Refused, ShoalError, TryAgain
from ..answer_forms import Answer
from ..caller import Caller
from .call_queue import CallQueue
from .owners import NODE_SECONDS, Owners, for_each
from .signals import Signals

# Limit in seconds between two renewals. If a node's signal is lost, only a renewal reveals that the claim has ended.
_RENEW_SECONDS = 20.0
# The same for an adopted claim. Its job outlives an absence of the agent only for the rest of its lease.
_RENEW_ADOPTED_SECONDS = 5.0
# Limits in seconds between two tries after an error.
_RETRY_SECONDS = 0.05, 0.5
# Seconds for which a renewal that has failed keeps its turn. This bounds the tries at a node that is away.
_FAILED_SECONDS = 0.1
# A renewal that waits so many seconds for a node that answers shows overload. New requests then pause equally long.
_BEHIND_SECONDS = 0.5
# Limit in seconds between two tries to release a claim whose node is away.
_RELEASE_SECONDS = 2.0
# Seconds for which that is tried if the node has not said yet when the lease ends.
_UNKNOWN_LEASE_SECONDS = 60.0


class Loss(NamedTuple):
    """The end of a claim that its owner still wants."""

    claim_id: str
    reason: str


class Renewer:
    """Keeps claims, each a map with `claim_id`, `node_id` and `fence`. `handover`: the secret that adopts them."""

    def __init__(
        self, owners: Owners, signals: Signals, caller: Caller, claims: Sequence[Mapping[str, Any]], handover: str = ""
    ) -> None:
        self._owners = owners
        self._signals = signals
        self._caller = caller
        self._claims = claims
        self._handover = handover
        self._signalled = [(claim, trio.Semaphore(0)) for claim in claims]
        self._ends: dict[str, float] = {}
        self._limits: dict[str, float] = {}
        self._times: dict[str, float] = {}
        self._is_cancelled = False
        self._stray_gpus: list[Answer] = []
        self._loss: Loss | None = None
        self._released: set[str] = set()
        """The claims that need no release any more."""

    @property
    def first_id(self) -> str:
        return self._claims[0]["claim_id"]

    def news(self) -> Answer:
        """Returns the seconds that all claims last without another renewal, and at most; and if one is cancelled."""
        news: Answer = {"renewed_s": _seconds_to_first(self._ends), "limit_s": _seconds_to_first(self._limits)}
        if self._times:
            news["time_s"] = min(self._times.values())
        if self._stray_gpus:
            news["stray_gpus"] = self._stray_gpus
        return {**news, "cancelled": True} if self._is_cancelled else news

    def granted(self, sent: float) -> None:
        """Starts the leases of claims that were just granted. `sent`: a time before their nodes answered."""
        for claim in self._claims:
            self._note(claim["claim_id"], claim, sent)

    def _note(self, claim_id: str, answer: Mapping[str, Any], sent: float) -> None:
        self._ends[claim_id] = sent + answer["expires_s"]
        self._is_cancelled |= answer.get("cancelled") is True
        self._stray_gpus = answer.get("stray_gpus") or self._stray_gpus
        if answer.get("limit_s") is not None:
            self._limits[claim_id] = sent + answer["limit_s"]
        if answer.get("time_s") is not None:
            self._times[claim_id] = answer["time_s"]

    async def take_up(self) -> Loss | None:
        """Renews each claim once. Returns the first that has ended. Raises an error that can pass."""
        try:
            results = await for_each(self._claims, self._renew)
        except BaseException:
            if self._handover:  # a claim may be adopted already, and then its first stream does not release it
                await self.release()
            raise
        errors = [(claim, error) for claim, error in zip(self._claims, results, strict=True) if error]
        for claim, error in errors:
            if _is_final(error):
                return self._lose(claim, error.message)
        if errors:
            raise errors[0][1]
        return None

    @contextlib.contextmanager
    def listening(self) -> Generator[None]:
        """Collects signals for `run`. Enter it before the caller hears of the claims, which may end at once."""
        with contextlib.ExitStack() as stack:
            for claim, signalled in self._signalled:
                stack.enter_context(
                    self._signals.listening(claim["claim_id"], lambda _, each=signalled: each.release())
                )
            yield

    async def run(self, renewed: Callable[[], None]) -> Loss:
        """Renews until a claim is lost. `renewed` is called after each renewal."""
        async with trio.open_nursery() as nursery:
            for claim, signalled in self._signalled:
                nursery.start_soon(self._keep, claim, signalled, renewed, nursery.cancel_scope)
        assert self._loss is not None  # noqa: S101 - only a loss ends the nursery
        return self._loss

    @trio.lowlevel.enable_ki_protection
    async def _keep(
        self,
        claim: Mapping[str, Any],
        signalled: trio.Semaphore,
        renewed: Callable[[], None],
        all_claims: trio.CancelScope,
    ) -> None:
        claim_id = claim["claim_id"]
        usual = _RENEW_ADOPTED_SECONDS if self._handover else _RENEW_SECONDS
        reason, longest = "the lease ended before a renewal was answered", usual
        # A scope for each renewal: one that is answered at the last moment must outlive the old deadline.
        while (left := self._ends[claim_id] - trio.current_time()) > 0:
            try:
                with trio.move_on_at(self._ends[claim_id]):
                    with trio.move_on_after(max(_RETRY_SECONDS[0], min(left / 3, longest))) as pause:
                        await signalled.acquire()
                    await self._renew(claim, self._ends[claim_id] if pause.cancelled_caught else -math.inf)
                    longest = usual
                    renewed()
            except ShoalError as error:
                if _is_final(error):
                    reason = error.message
                    break
                longest = _RETRY_SECONDS[1]
        if self._limits.get(claim_id, math.inf) <= trio.current_time():
            reason = "the claim was cancelled" if self._is_cancelled else "the claim has reached its time limit"
        self._loss = self._loss or self._lose(claim, reason)
        all_claims.cancel()

    async def _renew(self, claim: Mapping[str, Any], deadline: float | None = None) -> None:
        queued, adopting = trio.current_time(), {"handover": self._handover} if self._handover else {}
        async with self._turn(claim, deadline):
            sent = trio.current_time()
            try:
                answer = await self._ask(claim, "renew", **adopting)
            except TryAgain:
                await trio.sleep_until(sent + _FAILED_SECONDS)
                raise
        if sent > queued + _BEHIND_SECONDS:
            self._owners.overloaded_until = trio.current_time() + _BEHIND_SECONDS
        if answer.get("fence", claim.get("fence")) != claim.get("fence"):
            raise Refused(f"the claim {claim['claim_id']!r} has ended, and its id was used again")
        self._note(claim["claim_id"], answer, sent)

    def _lose(self, claim: Mapping[str, Any], reason: str) -> Loss:
        """Tells the watchers of this agent. The end of a claim that was handed over is its adopter's matter."""
        agent, claim_id, node_id = self._owners.agent, claim["claim_id"], claim["node_id"]
        if "launch" in claim:
            return Loss(claim_id, reason)
        if node_id == agent.node_id:
            agent.claims.report_lost(claim_id, claim["fence"])
        else:
            at, record = agent.unix() + agent.wall_step, agent.view.get(node_id)
            agent.subscriptions.publish(
                NodeEvent(kind="claim-lost", node_id=node_id, record=record, at=at, detail=claim_id)
            )
        return Loss(claim_id, reason)

    async def release(self) -> None:
        """Releases the claims, unless this agent stops: then their owner takes them up again from the next one.

        The caller waits for one try. A node that is restarting is then asked in the background until the lease ends.
        """
        agent = self._owners.agent
        if agent.is_stopping:
            return
        if self._handover:  # a keeper releases its claim itself, unless it was killed
            for claim in self._claims:
                held = agent.claims.ledger.get(claim["claim_id"]) if claim["node_id"] == agent.node_id else None
                if held is not None and held.fence == claim["fence"] and agent.claims.keep_for_survivors(held):
                    self._released.add(held.claim_id)
        with trio.move_on_after(NODE_SECONDS, shield=True):
            await for_each([claim for claim in self._claims if claim["claim_id"] not in self._released], self._release)
        if owed := [claim for claim in self._claims if claim["claim_id"] not in self._released]:
            self._owners.owed.update((claim["node_id"], claim["claim_id"]) for claim in owed)
            self._owners.later(partial(for_each, owed, self._release_in_the_end))

    async def _release_in_the_end(self, claim: Mapping[str, Any]) -> None:
        pause, key, owed = _RETRY_SECONDS[0], (claim["node_id"], claim["claim_id"]), self._owners.owed
        with trio.move_on_at(self._ends.get(claim["claim_id"], trio.current_time() + _UNKNOWN_LEASE_SECONDS)):
            while key in owed and claim["claim_id"] not in self._released:
                await self._release(claim, is_late=True)
                await trio.sleep(pause := min(2 * pause, _RELEASE_SECONDS))
        owed.discard(key)

    async def _release(self, claim: Mapping[str, Any], *, is_late: bool = False) -> None:
        """Tries once. Release 0.1 takes no fence, so a late try there could end a new claim with the same id."""
        node = self._owners.agent.view.get(claim["node_id"])
        if node is not None and not (node.is_basic and is_late):
            only = {} if node.is_basic else {"fence": claim.get("fence"), "unless_adopted": not self._handover}
            try:
                async with self._turn(claim):
                    await self._ask(claim, "release", **only)
            except ShoalError as error:
                if not _is_final(error):
                    return
        self._released.add(claim["claim_id"])

    @contextlib.asynccontextmanager
    async def _turn(self, claim: Mapping[str, Any], deadline: float | None = None) -> AsyncGenerator[None]:
        """Waits until the claim's node may be called. A signal, which may mean a cancellation, ends the wait soon."""
        queue = self._owners.queues.setdefault(claim["node_id"], CallQueue())
        with queue.entered(trio.current_time() + NODE_SECONDS if deadline is None else deadline) as turn:
            if not turn.is_set():
                with self._signals.listening(claim["claim_id"], lambda _: queue.hurry(turn)):
                    await turn.wait()
            yield

    async def _ask(self, claim: Mapping[str, Any], call: str, **more: Any) -> Answer:
        given = {name: value for name, value in more.items() if value is not None}
        return await self._owners.ask(claim["node_id"], call, {"claim_id": claim["claim_id"], **given}, self._caller)


def _seconds_to_first(times: Mapping[str, float]) -> float | None:
    return round(max(0.0, min(times.values()) - trio.current_time()), 3) if times else None


def _is_final(error: ShoalError) -> bool:
    """Returns True if the claim's node has said that the caller has no such claim."""
    return isinstance(error, NoPermission) or (type(error) is Refused and "repeat" not in error.details)

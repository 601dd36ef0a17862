"""The methods that wait for other nodes: claims, reservations, `wait` and `join`."""

from __future__ import annotations

import contextlib
from abc import abstractmethod

from ...errors import BadArgument, Refused, ShoalError
from .. import requests
from ..claim import AsyncClaim, Claim, ClaimList, GpuList, NotReserved, received
from ..protocol import field
from .async_streams import AsyncStreams
from .holding import Lease, Reserving

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import AsyncGenerator, Callable, Iterable, Mapping
    from datetime import timedelta
    from typing import Any, Unpack

    from ..hints import AnyRequirement, AsyncAnswers, ClaimKeywords, DemandKeywords, ReserveKeywords, Strategy
    from ..requests import AnyAddress, AnyNode


class AsyncClaimCalls(AsyncStreams):
    """Claims on nodes. The agent of the claimed node decides.

    Raises (each method):
        ShoalError: the error of the claimed node's agent, or TryAgain if that agent does not answer.
    """

    _has_connected: bool = False

    @abstractmethod
    async def _run_command(self, call: str, args: Mapping[str, Any], timeout: float | None = None) -> dict[str, Any]:
        """Returns the answer to a call that may wait."""

    @contextlib.asynccontextmanager
    async def reserve(self, **wanted: Unpack[ReserveKeywords]) -> AsyncGenerator[AsyncClaim]:
        """Chooses a node that has the demand free, and holds a claim on it during the block.

        The demand: `cpus`, `memory`, `gpus`, `gpu_memory`, `resources`; or what a `task` or a `model` with its
        `context` needs. `require`: a requirement. `node`: only this node. `options`: as in `place`. `wait`: seconds to
        wait in line, or True for no limit; `on_wait` gets the reason and the seconds so far, about once a second.
        `note`: shown with the claim. `ttl_s`: the lease, 60 by default. `claim_id`: random by default. `handover`: a
        secret with which a process on the claimed node can adopt the claim (see `keep`). `time`: a limit such as
        `"2h"`, after which the node ends the claim; work with a limit may start sooner.

        Raises:
            NotReserved: no node fits, or none became free in time.
        """
        async with self._reserved(requests.reserve(wanted), wanted.get("on_wait")) as claims:
            yield claims[0]

    @contextlib.asynccontextmanager
    async def reserve_group(
        self, copies: int, *, strategy: Strategy = "pack", **wanted: Unpack[ReserveKeywords]
    ) -> AsyncGenerator[list[AsyncClaim]]:
        """Does the same as `reserve` for `copies` times the demand, all or nothing. The claims are lost together.

        `strategy`: pack (on few nodes), spread (on many), strict_pack (on one) or strict_spread (each on another).
        """
        args = {**requests.reserve(wanted), "copies": requests.plain(copies), "strategy": requests.plain(strategy)}
        async with self._reserved(args, wanted.get("on_wait")) as claims:
            yield claims

    @contextlib.asynccontextmanager
    async def _reserved(
        self, args: dict[str, Any], on_wait: Callable[[str, float], object] | None
    ) -> AsyncGenerator[list[AsyncClaim]]:
        answers, answer = await self._granted(args, on_wait)
        served = requests.given(served=answer.get("served"))
        claims = [received(AsyncClaim(row | served)) for row in answer["claims"]]
        async with self._held(answers, Lease(claims, self._new_event())):
            yield claims

    async def _granted(
        self, args: dict[str, Any], on_wait: Callable[[str, float], object] | None
    ) -> tuple[AsyncAnswers, dict[str, Any]]:
        """Returns the stream that holds the claims of a reservation, and its answer. Asks again after a restart."""
        reserving = Reserving(args, on_wait)
        while True:
            try:
                return await self._stand_in_line(reserving)
            except ShoalError as error:
                if (pause := reserving.pause_after(error, has_connected=self._has_connected)) is None:
                    raise
            await self._sleep(pause)

    async def _stand_in_line(self, reserving: Reserving) -> tuple[AsyncAnswers, dict[str, Any]]:
        async with contextlib.AsyncExitStack() as unless_granted:
            answers = await self._open_stream("reserve_held", reserving.args(), self.timeout)
            unless_granted.push_async_callback(answers.close)
            while "waiting" in (answer := await self._next(answers, reserving.silence(self.timeout))):
                reserving.waiting(field(field(answer, "waiting", dict), "text", str))
            if not field(answer, "ok", bool):
                raise requests.read(NotReserved.of, answer)
            requests.read(lambda rows: [dict(row) for row in rows], field(answer, "claims", list))
            unless_granted.pop_all()
        return answers, answer

    @contextlib.asynccontextmanager
    async def keep(
        self, claims: Iterable[Mapping[str, Any]], *, handover: str | None = None
    ) -> AsyncGenerator[list[AsyncClaim]]:
        """Holds existing claims during the block, as `reserve` does. Each needs `claim_id`, `node_id` and `fence`.

        `handover`: the secret given to `reserve`. On the claimed node, this process then adopts the claims: they end
        with this block, and no longer with that of `reserve`.

        Raises:
            Refused: a claim has ended.
        """
        kept = [AsyncClaim(claim) for claim in requests.claims_to_keep(claims)]
        lease = Lease(kept, self._new_event(), handover=handover)
        answers, answer = await self._begin(lease.call, lease.args)
        if "lost" in answer:
            await answers.close()
            raise Refused(f"the claim {answer.get('claim_id')!r} cannot be kept: {answer['lost']}")
        lease.take(answer)
        async with self._held(answers, lease):
            yield kept

    @contextlib.asynccontextmanager
    async def hold(
        self, claim_id: str, *, node: AnyNode | None = None, **wanted: Unpack[ClaimKeywords]
    ) -> AsyncGenerator[AsyncClaim]:
        """Makes a `claim` on one node, and holds it during the block. The block runs even if `granted` is false."""
        args, is_told = requests.claim(claim_id, node, wanted), True
        try:
            answers, answer = await self._begin("claim_held", {**args, "renewals": True})
        except BadArgument as error:
            if error.details.get("path") != "renewals":
                raise
            (answers, answer), is_told = await self._begin("claim_held", args), False
        claim = received(AsyncClaim(answer))
        if answer.get("granted") is True:
            async with self._held(answers, Lease([claim], self._new_event(), is_told=is_told)):
                yield claim
            return
        await answers.close()
        claim.lost, claim.lost_reason = self._new_event(), claim.reason
        claim.lost.set()
        yield claim

    async def claim(self, claim_id: str, *, node: AnyNode | None = None, **wanted: Unpack[ClaimKeywords]) -> Claim:
        """Reserves a demand on one node for `ttl_s` seconds. If `granted` is false, `reason` says why.

        `claim_id` is chosen by the caller. The same request with the same id is granted only once. `gpus`: a number, or
        a list of indices and uuids. The default `node` is the agent's own. `time`: as in `reserve`.

        Raises:
            NoPermission: `ttl_s` is over 3600, and the user is not an administrator. Renew the claim, or use `hold`.
        """
        return received(Claim(await self._run_command("claim", requests.claim(claim_id, node, wanted))))

    async def renew(self, claim_id: str, *, node: AnyNode | None = None, ttl_s: int | None = None) -> Claim:
        """Extends a claim. Raises Refused when it has ended, NoPermission for a `ttl_s` that `claim` does not allow."""
        return Claim(await self._run_command("renew", requests.given(claim_id=claim_id, node=node, ttl_s=ttl_s)))

    async def release(self, claim_id: str, *, node: AnyNode | None = None) -> bool:
        """Ends a claim. Returns False when it had ended already."""
        return field(await self._run_command("release", requests.given(claim_id=claim_id, node=node)), "released", bool)

    async def cancel(self, claim_id: str) -> float:
        """Ends a claim, group or waiter on any node. Returns the seconds that its job still has to end in order.

        Raises:
            NoMatch: nothing has this id.
            NoPermission: it is somebody else's, and the user is not an administrator.
        """
        return (await self._run_command("cancel", requests.given(claim_id=claim_id))).get("limit_s") or 0.0

    async def extend(self, claim_id: str, time: str | float | timedelta) -> float:
        """Adds time to the limit of a claim or group on any node. Returns the seconds that it then has left.

        Raises:
            NoMatch: no claim has this id.
            Refused: it has no limit, would pass the node's `max_time`, or would delay a waiter that it has passed.
        """
        args = requests.given(claim_id=claim_id, by_s=requests.duration(time, "time"))
        return (await self._run_command("extend", args))["left_s"]

    async def claims(self, node: AnyNode | None = None, *, all: bool = False) -> ClaimList:  # noqa: A002 - as `--all`
        """Returns the claims on a node, by default the agent's own, oldest first. `all`: on all nodes, with waiters."""
        return requests.read(
            ClaimList.of, await self._run_command("claims", requests.given(node=node, all=all or None))
        )

    async def gpus(self, requirement: AnyRequirement = "", *, require: AnyRequirement | None = None) -> GpuList:
        """Asks the nodes that satisfy the requirement for their GPUs: state, free memory, claims and processes."""
        requirement = requests.one_requirement(requirement, require)
        asked = {"requirement": requests.requirement_text(requirement)}
        return requests.read(GpuList.of, await self._run_command("gpus", asked))

    async def place_claim(self, task: Any, claim_id: str, **more: Any) -> dict[str, Any]:
        """Chooses a node for the task and claims it: `ok`, `node`, `claim`, and the refusals in `denied`.

        A node that does not answer within 3 s is skipped, and the whole call takes at most 9 s.
        Takes the arguments of `claim` except `time`, and `options`, `policy` and `key` of `place`.
        """
        return await self._run_command("place_claim", requests.place_claim(task, claim_id, **more))

    async def wait(
        self,
        members: int = 1,
        timeout: float = 60.0,
        *,
        requirement: AnyRequirement = "",
        require: AnyRequirement | None = None,
        **demand: Unpack[DemandKeywords],
    ) -> int:
        """Waits until this many nodes are alive, satisfy the requirement and have the demand free. Returns how many.

        Raises:
            DeadlinePassed: there were fewer after `timeout` seconds.
        """
        requirement = requests.one_requirement(requirement, require)
        asked = {"members": members, "requirement": requests.requirement_text(requirement), **requests.demand(demand)}
        return requests.counted(await self._run_command("wait", asked, timeout), "alive")

    async def wait_drained(self, node: AnyNode, timeout: float = 60.0) -> None:
        """Waits until a node has no claims. Raises DeadlinePassed after `timeout` seconds."""
        await self._run_command("wait", {"drained": requests.given(node=node).get("node")}, timeout)

    async def join(self, addresses: AnyAddress | Iterable[AnyAddress], timeout: float | None = None) -> int:
        """Joins through these addresses, given as text or (host, port) pairs. Returns how many answered within 5 s.

        Raises:
            TryAgain: no address answered.
        """
        asked = {"addresses": requests.address_texts(addresses)}
        return requests.counted(await self._run_command("join", asked, timeout), "answered")

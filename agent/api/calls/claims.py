"""Calls about the claims on one node: claim, renew, release.

The node's own agent decides, so a call about another node is forwarded to it. A refusal contains the reason and the
current vitals of the node, which are newer than those in the caller's view.

The registry loads these calls through `table`. The coordinator makes them on behalf of `reserve`.
"""

from __future__ import annotations

import contextlib
import math
import secrets
import sys
from typing import Any

import attrs
import trio

from ....capabilities.requirement.requirement import PlacementRequirement
from ....capabilities.values.checks import flag, integer, list_of, text
from ....placement.explain.wording import reason_text
from ....placement.nodes.node_record import NodeRecord
from ....placement.request.task import Task
from ....placement.resources.demand import Demand
from ....placement.resources.wording import TOO_OLD
from ....placement.rules.filter import standing_against
from ....placement.rules.situation import Situation
from ...errors import BadFrame, Internal, NoMatch, Refused, ShoalError, TryAgain
from ...node.claims.claim import GROUP_TTL_SECONDS, LONGEST_TTL_SECONDS, Claim, ClaimRequest, Denied
from ...node.claims.tickets import summary_from_plain
from ..agent_handle import AgentHandle
from ..arguments import Argument
from ..caller import Level
from ..claims.owners import MAX_BATCH, WITHDRAW_SECONDS, for_each, insist
from ..claims.survey import IdReading, MeantClaims, find_claims, nodes_to_search
from ..demand_arguments import check_counters
from ..node_maps import OPTIONAL_NODE, node_to_map
from ..registry import Answer, Reach, Request, command
from ..remote import ATTEMPT_LENGTH
from ..task_arguments import REQUIREMENT, parse
from .claim_arguments import (
    ADOPT,
    ANY_ID,
    ATTACHED,
    CLAIM_ID,
    FENCE_ARGUMENT,
    GRACE,
    HANDOVER,
    HOLD,
    JOB,
    NAMING_DEMAND,
    NOTE,
    OF_JOB,
    TIME,
    TTL,
    check_owner,
    check_ttl,
    check_user,
    is_owner,
    name_or_id,
    naming_demand,
    new_id,
    target,
    who,
)

_NO_CLAIM = Claim(claim_id="", holder="", uid=0, fence=0, ttl=0, expires_at=0)
_BEFORE_0_3 = dict.fromkeys(("limit_s", "job", "idle_s", "cuda_numbers", "peak_gpu_memory_mb")) | {"cancelled": False}
_LOOKING = Argument("prefix", flag, default=False), Argument("search", flag, default=False)

CLAIM_ARGUMENTS = (
    OPTIONAL_NODE,
    CLAIM_ID,
    Argument("generation", integer(1, (1 << 63) - 1), default=None),
    *NAMING_DEMAND,
    TTL,
    HOLD,
    REQUIREMENT,
    NOTE,
    TIME,
    GRACE,
    JOB,
)
TICKET = Argument("ticket", new_id, default="")
PLACE = Argument("place", summary_from_plain, default=None)


@command(
    *CLAIM_ARGUMENTS,
    HANDOVER,
    ADOPT,
    ATTACHED,
    TICKET,
    PLACE,
    Argument("more_ids", list_of(new_id, max_items=MAX_BATCH), default=()),
    level=Level.WRITE,
    reach=Reach.CLUSTER,
)
async def claim(request: Request) -> Answer:
    """Reserves a demand on a node until `release`, or for `ttl_s` seconds.

    If the node refuses, `granted` is false, and the answer has the `reason` and the node's current `vitals`. It is safe
    to repeat a request: with the same `claim_id`, it reserves only once.

    `gpus` is an amount, or a list of numbers and uuids. An amount gets the smallest GPUs that satisfy the
    `requirement`. With `hold`, the claim lasts at most 15 s, until the first `renew` extends it to `ttl_s`. A `ttl_s`
    over 3600 needs admin permission. With `time_s`, the claim ends `time_s` plus `grace_s` after the grant, even if it
    is renewed. `attached`: the caller renews it while its work runs, so `ends_s` is its time limit, and not the end of
    its lease. Clients omit `ticket`, `place`, `more_ids` and `adopt_s`: agents use them for `reserve`.
    """
    node, arguments, agent = target(request), request.arguments, request.agent
    check_ttl(request, node)
    asked = claim_request(request)
    if not request.caller.node:
        check_counters(asked.demand, agent.view)
    if node.node_id != agent.node_id:
        return await _forward_claim(request, node, asked.demand)
    if arguments["generation"] not in (None, node.generation):
        return _denied(agent, node, "the node was restarted: its generation has changed")
    copies = [
        attrs.evolve(asked, claim_id=more) for more in dict.fromkeys(arguments["more_ids"]) if more != asked.claim_id
    ]
    try:
        granted = await agent.claims.claim((asked, *copies), lambda: reason_to_deny(agent, asked.requirement))
    except Denied as why:
        return _denied(agent, node, str(why))
    for held in granted:
        _note_process(request, held)
    launch = launch_of(agent) if asked.handover else {}
    first, *more = (claim_map(agent, node, held) | launch for held in granted)
    return {"granted": True, "reason": None, "vitals": None, **first, **({"copies": more} if more else {})}


def launch_of(agent: AgentHandle) -> Answer:
    """Returns how a login on this node starts shoal, and reaches this agent."""
    return {"launch": {"python": sys.executable, "socket": agent.socket_path}}


def claim_request(request: Request) -> ClaimRequest:
    """Returns the request of a call with the arguments of `claim`, or with those of a ticket."""
    arguments, caller = request.arguments, request.caller
    return ClaimRequest(
        claim_id=arguments.get("claim_id", ""),
        holder=caller.node or request.agent.node_id,
        uid=caller.uid,
        user=caller.name,
        demand=naming_demand(arguments),
        requirement=parse(arguments["requirement"]),
        ttl=float(arguments.get("ttl_s", 0)),
        hold=arguments.get("hold", False),
        note=arguments["note"],
        attempt=caller.attempt,
        ticket=arguments["ticket"],
        place=arguments["place"],
        handover=arguments.get("handover", ""),
        **{term.name: arguments[term.name] for term in OF_JOB if term.name in arguments},
    )


async def _forward_claim(request: Request, node: NodeRecord, demand: Demand) -> Answer:
    """Forwards a claim to the agent of `node`. Withdraws the claim if the outcome is unknown, as after a timeout."""
    given, ids = request.given, (request.arguments["claim_id"], *request.arguments["more_ids"])
    request.api.coordinator.owners.owed.difference_update((node.node_id, claim_id) for claim_id in ids)
    if node.is_before_0_3:
        given = {name: value for name, value in given.items() if all(name != term.name for term in OF_JOB)}
    if node.is_basic:
        if not demand.is_basic:
            return _denied(request.agent, node, TOO_OLD)
        given = {
            name: value for name, value in given.items() if name not in ("cpus", "memory", "gpu_memory", "resources")
        }
        given |= {"memory_mb": demand.memory_mb, "gpus": list(demand.named_gpus) or demand.gpu_count}
    caller = attrs.evolve(request.caller, attempt=secrets.token_hex(ATTEMPT_LENGTH // 2))

    async def withdraw() -> None:
        for claim_id in ids:
            about = {"claim_id": claim_id, "attempt": caller.attempt}
            await request.agent.ask_node(node, "release", about, request.caller)

    try:
        return completed(request.agent, await attrs.evolve(request, caller=caller, given=given).forward(node, "claim"))
    except (trio.Cancelled, TryAgain, BadFrame, Internal):
        with trio.move_on_after(WITHDRAW_SECONDS, shield=True) as patience, contextlib.suppress(ShoalError):
            await withdraw()
        if patience.cancelled_caught:
            request.api.coordinator.owners.later(lambda: insist(withdraw))
        raise


@command(
    OPTIONAL_NODE, ANY_ID, attrs.evolve(TTL, default=None), *_LOOKING, HANDOVER, level=Level.WRITE, reach=Reach.CLUSTER
)
async def renew(request: Request) -> Answer:
    """Keeps a claim from expiring: it then ends `ttl_s` seconds from now.

    Without `ttl_s`, the claim's previous duration is used again. A `ttl_s` over 3600 needs admin permission. A claim
    that has ended cannot be renewed: the call fails with `refused`. The claim is found as by `release`.
    """
    await _until_node_is_known(request)
    check_ttl(request, target(request))
    if (found := await _look_up(request)) is not None:
        if not (renewed := await _on_each(request, "renew", found)):
            raise _no_claim("no node has a", request)
        return renewed[0]
    node, agent, claim_id, ttl = (
        target(request),
        request.agent,
        request.arguments["claim_id"],
        request.arguments["ttl_s"],
    )
    if node.node_id != agent.node_id:
        return completed(agent, await _forward(request, node, "renew"))
    if request.arguments["handover"] and not request.caller.node:
        agent.claims.adopt(claim_id, request.arguments["handover"], request.caller.uid)
    check_owner(request, agent.claims.ledger.get(claim_id))
    longest = LONGEST_TTL_SECONDS if request.caller.level is Level.ADMIN else GROUP_TTL_SECONDS
    held = await agent.claims.renew(claim_id, None if ttl is None else float(ttl), longest)
    if held is None and (why := agent.claims.why_ended(claim_id)):
        raise Refused(f"the claim {claim_id!r} {why}")
    if held is None:
        raise _no_claim(f"{node.name} has no", request)
    _note_process(request, held)
    return claim_map(agent, node, held)


def _note_process(request: Request, held: Claim) -> None:
    request.agent.claims.books.owners.held_by(held, request.caller.pid)


def _no_claim(head: str, request: Request) -> Refused:
    return Refused(
        f"{head} claim {request.arguments['claim_id']!r}; it may have expired or been released, or lost its GPU",
        hint="shoal claims --all lists the claims that exist",
    )


@command(
    OPTIONAL_NODE,
    ANY_ID,
    *_LOOKING,
    Argument("attempt", text(ATTEMPT_LENGTH), default=None),
    FENCE_ARGUMENT,
    Argument("unless_adopted", flag, default=False),
    level=Level.WRITE,
    reach=Reach.CLUSTER,
)
async def release(request: Request) -> Answer:
    """Ends a claim, so that its amounts are free again.

    Without `node`, the agent finds the claim's node. The id of a group means all its copies, and an id that shoal made
    up may be shortened; with `search`, also on a named node. With `prefix`, any id may. A waiter is cancelled.

    If the claim has already ended, `released` is false; if no node knows the id, `known` is false too. With `fence`,
    only that grant is released. Clients omit `attempt` and `unless_adopted`, which agents use.
    """
    await _until_node_is_known(request)
    node, agent, claim_id = target(request), request.agent, request.arguments["claim_id"]
    answer: Answer = {
        "claim_id": claim_id,
        "node_id": node.node_id,
        "name": node.name,
        "released": False,
        "claim_ids": [],
    }
    if (found := await _look_up(request)) is not None:
        for waiter in found.waiters:
            with contextlib.suppress(NoMatch):  # it has just given up
                about = {"claim_id": waiter["claim_id"]}
                ended = await request.api.coordinator.owners.ask(waiter["node_id"], "cancel", about, request.caller)
                return {name: ended[name] for name in answer.keys() & ended.keys()} | {"released": True, "known": True}
        answers = await _on_each(request, "release", found)
        ids = {"claim_ids": [row["claim_id"] for row in answers]}
        return answers[0] | ids if answers else answer | {"known": found.has_ended}
    if node.node_id != agent.node_id:
        answer = await _forward(request, node, "release")
        request.api.coordinator.signals.send(claim_id, node.node_id)
    else:
        ended = await _release_here(request)
        answer |= {"released": ended is not None, "known": claim_id in agent.claims.ended}
        answer["peak_gpu_memory_mb"] = ended and agent.claims.books.owners.peak_mb(ended)
    return answer | {"claim_ids": [claim_id] if answer["released"] else []}


async def _release_here(request: Request) -> Claim | None:
    claims, arguments = request.agent.claims, request.arguments
    claim_id, held = arguments["claim_id"], claims.ledger.get(arguments["claim_id"])
    is_spared = held is not None and (
        arguments["fence"] not in (None, held.fence) or (arguments["unless_adopted"] and held.adopted_by is not None)
    )
    if attempt := arguments["attempt"]:
        ended = await claims.withdraw(claim_id, attempt)  # only the owner's agent knows the attempt
    elif held is None or is_spared:
        return None
    else:
        check_user(request, held)
        ended = await claims.release(claim_id, "" if is_owner(request, held) else f"was released by {who(request)}")
    if ended is not None:
        tell_of_end(request, ended)
    return ended


def tell_of_end(request: Request, ended: Claim) -> None:
    """Tells those who hold or watch a claim of this node that the caller has ended it."""
    if not is_owner(request, ended):
        request.agent.claims.report_lost(ended.claim_id, ended.fence)
    request.api.coordinator.signals.send(ended.claim_id, request.agent.node_id)
    if ended.holder not in (request.caller.node, request.agent.node_id):
        request.agent.claims.notify(ended.holder, ended.claim_id)


async def _forward(request: Request, node: NodeRecord, call: str) -> Answer:
    return await attrs.evolve(request, given=_as_found(request)).forward(node, call)


def _as_found(request: Request) -> Answer:
    return {name: value for name, value in request.given.items() if all(name != way.name for way in _LOOKING)}


async def _until_node_is_known(request: Request) -> None:
    if (name := request.arguments["node"]) is not None and not request.caller.node:
        await request.api.coordinator.settle(lambda: request.agent.view.matching(name))


async def _look_up(request: Request) -> MeantClaims | None:
    """Finds the claims that a caller's id means. Returns None if the call is about that very id on its target.

    `silent` has only nodes that are known to have granted some of them.
    """
    arguments, agent, caller = request.arguments, request.agent, request.caller
    wanted, is_named = arguments["claim_id"], arguments["node"] is not None
    reading = (
        IdReading.PREFIX if arguments["prefix"] else IdReading.TYPED if arguments["search"] else IdReading.OF_PROGRAM
    )
    if caller.node or arguments.get("attempt") or (is_named and reading is IdReading.OF_PROGRAM):
        return None
    held = agent.claims.ledger.get(wanted) if target(request).node_id == agent.node_id else None
    if held is not None and (is_named or arguments.get("handover") or is_owner(request, held)):
        return None
    coordinator = request.api.coordinator
    if is_named:
        return await find_claims(coordinator.owners, [target(request)], wanted, caller, reading)
    if known := list(filter(None, map(agent.view.get, coordinator.nodes_of(caller.uid, wanted)))):
        found = await find_claims(coordinator.owners, known, wanted, caller, IdReading.OF_PROGRAM)
        is_own = any((row["holder"], row["uid"]) == (agent.node_id, caller.uid) for row in found.claims)
        if is_own or found.silent:  # otherwise the id may have been used again, on another node
            return found
    await coordinator.settle()
    nodes = {node.node_id: node for node in (*known, *await nodes_to_search(coordinator.owners, caller))}
    found = await find_claims(coordinator.owners, list(nodes.values()), wanted, caller, reading)
    return found._replace(silent=[])


async def _on_each(request: Request, call: str, found: MeantClaims) -> list[Answer]:
    """Repeats the call for each claim on its node. Raises an error only after all that can be reached are done."""

    async def ask(row: Answer) -> Answer:
        about = {**_as_found(request), "claim_id": row["claim_id"]}
        return await request.api.coordinator.owners.ask(row["node_id"], call, about, request.caller)

    answers: list[Answer] = []
    for answer in await for_each(found.claims, ask):
        if isinstance(answer, ShoalError):
            raise answer
        answers.append(answer)
    if found.silent:
        raise TryAgain(f"{', '.join(found.silent)} did not answer, and has copies of {request.arguments['claim_id']!r}")
    return answers


def reason_to_deny(agent: AgentHandle, requirement: PlacementRequirement | None) -> str:
    """Returns the reason why this node takes no work with this requirement now; empty if it does."""
    here = agent.view.get(agent.node_id)
    if here is None:
        return "this node is not in its own member list yet"
    if here.state.is_gone:
        return "the node is leaving the cluster"
    if (paused := agent.claims.paused_until - agent.claims.now()) > 0:
        return f"its agent has lost stored claims, whose jobs may still run; it grants again in {math.ceil(paused)} s"
    situation = Situation(Task(requirement=requirement), now=agent.now(), query=True)
    return "; ".join(map(reason_text, standing_against(here, situation)))


def _denied(agent: AgentHandle, node: NodeRecord, why: str) -> Answer:
    fresh = agent.view.get(node.node_id) or node
    vitals = node_to_map(fresh, labels=False, now=agent.now(), here=agent.node_id)["vitals"]
    nothing = dict.fromkeys(claim_map(agent, node, _NO_CLAIM))
    return {**nothing, "granted": False, "reason": why, "vitals": vitals, **_node_fields(node)}


def claim_map(agent: AgentHandle, node: NodeRecord, held: Claim) -> dict[str, Any]:
    claims, now = agent.claims, agent.claims.now()
    idle = [claims.idleness.seconds(gpu, (held,), now) for gpu in claims.books.measured.devices if held.holds(gpu)]
    known = [seconds for seconds in idle if seconds is not None]
    measured = claims.books.gpu_facts(held) | {"idle_s": min(known, default=None) if known == idle else None}
    return {**_node_fields(node), **held.to_map(now), **measured, "holder_name": name_or_id(agent, held.holder)}


def completed(agent: AgentHandle, row: Answer) -> Answer:
    """Adds the fields that a claim of an agent of an earlier release lacks."""
    if "limit_s" in row or row.get("fence") is None:
        return row
    if "env" in row:
        copies = {"copies": [completed(agent, copy) for copy in row["copies"]]} if "copies" in row else {}
        return {**_BEFORE_0_3, "ends_s": row["expires_s"], **row, **copies}
    held = Claim.from_plain({**row, "uuids": row["gpu_uuids"], "ttl": row["expires_s"], "expires_at": 0})
    named = {"ttl_s": None, "ends_s": row["expires_s"], "holder_name": name_or_id(agent, held.holder)}
    return {**held.to_map(0), **_BEFORE_0_3, **named, **row}


def _node_fields(node: NodeRecord) -> dict[str, Any]:
    return {"node_id": node.node_id, "name": node.name, "addr": node.addr, "generation": node.generation}

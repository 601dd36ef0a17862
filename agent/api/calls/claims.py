"""Calls that reserve memory and GPUs of a node for a limited time: claim, renew, release, claims.

The node's own agent decides, so a call about another node is forwarded to it. A refusal contains the reason and the
current vitals of the node, which are newer than those in the caller's view.

The registry loads these calls through `table`. `held` and `place_claim` build on them.
"""

from __future__ import annotations

import contextlib
import re
import secrets
from typing import Any

import attrs
import trio

from ....capabilities.values.checks import checked, either, flag, integer, list_of, text
from ....capabilities.values.errors import ValueRefused
from ....placement.explain.wording import reason_text
from ....placement.index.view import View
from ....placement.nodes.node_record import NodeRecord
from ....placement.placing import place
from ....placement.request.policy import Policy
from ....placement.request.task import Task
from ....placement.wire.requests import amount
from ...errors import BadFrame, Internal, NoPermission, Refused, ShoalError, TryAgain
from ...node.claims.ledger import (
    GROUP_TTL_SECONDS,
    LONGEST_TTL_SECONDS,
    MAX_CLAIMS,
    Claim,
    ClaimRequest,
    Denied,
)
from ..agent_handle import AgentHandle
from ..arguments import Argument
from ..caller import Level
from ..node_maps import OPTIONAL_NODE, find_node, node_to_map
from ..registry import Answer, Reach, Request, command
from ..remote import ATTEMPT_LENGTH, first_part
from ..task_arguments import REQUIREMENT, parse

_ID_BYTES = 128
_WORD = re.compile(r"[A-Za-z0-9][A-Za-z0-9._/@:+-]*")
_NOTE_BYTES = 256
# Limit in MiB of one claim, because the vitals carry the reserved memory in 24 bits.
_MAX_MB = (1 << 24) - 2
_MAX_GPUS = 1024
_UUID_BYTES = 128
_CLAIM_FIELDS = ("claim_id", "fence", "memory_mb", "gpus", "gpu_uuids", "expires_s", "state", "holder", "uid", "note")
# Limit in seconds to withdraw a forwarded claim. The caller waits for the withdrawal even if it has cancelled.
WITHDRAW_SECONDS = 1.0


@checked({"type": "string", "pattern": f"^{_WORD.pattern}$", "maxLength": _ID_BYTES})
def _new_id(value: object, path: str) -> str:
    """Checks the id of a new claim. It is one word, so that an administrator can type it and scripts can pass it on."""
    if not isinstance(value, str) or len(value) > _ID_BYTES or not _WORD.fullmatch(value):
        raise ValueRefused(path, f"a word of at most {_ID_BYTES} letters, digits and ._/@:+-, such as job-17", value)
    return value


_GPU_NUMBER = integer(0, _MAX_GPUS)
_GPU_LIST = list_of(either(_GPU_NUMBER, text(_UUID_BYTES), int), max_items=64)

CLAIM_ID = Argument("claim_id", _new_id)
# Looser than `CLAIM_ID`, because claims stored by earlier versions may have ids that are not one word.
_ANY_ID = Argument("claim_id", text(_ID_BYTES))
GPUS = Argument("gpus", either(_GPU_NUMBER, _GPU_LIST, int), default=0)
TTL = Argument("ttl_s", integer(1, int(LONGEST_TTL_SECONDS)), default=60)
HOLD = Argument("hold", flag, default=False)
NOTE = Argument("note", text(_NOTE_BYTES, empty=True), default="")
_GENERATION = Argument("generation", integer(1, (1 << 63) - 1), default=None)
_MEMORY = Argument("memory_mb", amount(_MAX_MB), default=0)
_ATTEMPT = Argument("attempt", text(ATTEMPT_LENGTH), default=None)
_AFTER = Argument("after", integer(0, (1 << 63) - 1), default=0)


@command(
    OPTIONAL_NODE,
    CLAIM_ID,
    _GENERATION,
    _MEMORY,
    GPUS,
    TTL,
    HOLD,
    REQUIREMENT,
    NOTE,
    level=Level.WRITE,
    reach=Reach.CLUSTER,
)
async def claim(request: Request) -> Answer:
    """Reserves memory and GPUs of a node until `release`, or for `ttl_s` seconds.

    If the node refuses, `granted` is false, and the answer has the `reason` and the node's current `vitals`. It is safe
    to repeat a request: with the same `claim_id`, it reserves only once.

    `gpus` is a list of indices and uuids, or a number. A number reserves the smallest GPUs that satisfy the `gpu[...]`
    terms of the `requirement`. With `hold`, the claim lasts at most 15 s, until the first `renew` extends it to
    `ttl_s`. A `ttl_s` over 3600 needs admin permission.
    """
    node = _target(request)
    check_ttl(request, node)
    if node.node_id != request.agent.node_id:
        return await _forward_claim(request, node)
    arguments, agent = request.arguments, request.agent
    gpus: int | tuple[int | str, ...] = arguments["gpus"]
    requirement = parse(arguments["requirement"])
    asked = ClaimRequest(
        claim_id=arguments["claim_id"],
        holder=request.caller.node or agent.node_id,
        uid=request.caller.uid,
        memory_mb=arguments["memory_mb"],
        gpus=() if isinstance(gpus, int) else tuple(dict.fromkeys(gpus)),
        any_gpus=gpus if isinstance(gpus, int) else 0,
        requirement=requirement,
        ttl=float(arguments["ttl_s"]),
        hold=arguments["hold"],
        note=arguments["note"],
        attempt=request.caller.attempt,
    )
    generation = arguments["generation"]
    if generation is not None and generation != node.generation:
        return _denied(agent, node, "the node was restarted: its generation has changed")
    task = Task(requirement=requirement, memory_request_mb=asked.memory_mb)
    try:
        granted = await agent.claims.claim(asked, agent.gpus, lambda reserved: _reason_to_deny(agent, task, reserved))
    except Denied as why:
        return _denied(agent, node, str(why))
    return {"granted": True, "reason": None, "vitals": None, **_claim_map(agent, node, granted)}


async def _forward_claim(request: Request, node: NodeRecord) -> Answer:
    """Forwards a claim to the agent of `node`. Withdraws the claim if the outcome is unknown, as after a timeout."""
    caller = attrs.evolve(request.caller, attempt=secrets.token_hex(ATTEMPT_LENGTH // 2))
    try:
        return await attrs.evolve(request, caller=caller).forward(node, "claim")
    except (trio.Cancelled, TryAgain, BadFrame, Internal):
        about = {"claim_id": request.arguments["claim_id"], "attempt": caller.attempt}
        with trio.move_on_after(WITHDRAW_SECONDS, shield=True), contextlib.suppress(ShoalError):
            await request.agent.ask_node(node, "release", about, request.caller)
        raise


@command(OPTIONAL_NODE, _ANY_ID, attrs.evolve(TTL, default=None), level=Level.WRITE, reach=Reach.CLUSTER)
async def renew(request: Request) -> Answer:
    """Keeps a claim from expiring: it then ends `ttl_s` seconds from now.

    Without `ttl_s`, the claim's previous duration is used again. A `ttl_s` over 3600 needs admin permission. A claim
    that has ended cannot be renewed: the call fails with `refused`.
    """
    node = _target(request)
    check_ttl(request, node)
    if node.node_id != request.agent.node_id:
        return await request.forward(node, "renew")
    agent, claim_id, ttl = request.agent, request.arguments["claim_id"], request.arguments["ttl_s"]
    _check_owner(request, agent.claims.ledger.get(claim_id))
    longest = LONGEST_TTL_SECONDS if request.caller.level is Level.ADMIN else GROUP_TTL_SECONDS
    renewed = await agent.claims.renew(claim_id, None if ttl is None else float(ttl), longest)
    if renewed is None:
        raise Refused(
            f"this node has no claim {claim_id!r}; it may have expired or been released",
            hint="if the claim is on another node, name that node; otherwise make a new claim",
        )
    return _claim_map(agent, node, renewed)


@command(OPTIONAL_NODE, _ANY_ID, _ATTEMPT, level=Level.WRITE, reach=Reach.CLUSTER)
async def release(request: Request) -> Answer:
    """Ends a claim, so that its memory and GPUs are free again.

    If the claim has already ended, the call succeeds and `released` is false. Clients omit `attempt`: agents use it to
    withdraw a claim that they forwarded.
    """
    node = _target(request)
    if node.node_id != request.agent.node_id:
        return await request.forward(node, "release")
    agent, claim_id = request.agent, request.arguments["claim_id"]
    if attempt := request.arguments["attempt"]:
        ended = await agent.claims.withdraw(claim_id, attempt)  # only the owner's agent knows the attempt
    else:
        _check_owner(request, agent.claims.ledger.get(claim_id))
        ended = await agent.claims.release(claim_id)
    if ended is not None and not _is_owner(request, ended):
        agent.claims.report_lost(claim_id, ended.fence)
    return {"claim_id": claim_id, "node_id": node.node_id, "name": node.name, "released": ended is not None}


@command(OPTIONAL_NODE, _AFTER, level=Level.READ, reach=Reach.CLUSTER, writes=False)
async def claims(request: Request) -> Answer:
    """Lists the claims on a node, oldest first, and the total memory that they reserve.

    Each claim has a `fence`, a number that grows with each grant on that node. With `after`, only claims with a higher
    fence are listed.
    """
    node = _target(request)
    if node.node_id != request.agent.node_id:
        return await _all_claims(request, node)
    agent, after = request.agent, request.arguments["after"]
    active = [held for held in agent.claims.ledger if held.fence > after and agent.claims.left(held) > 0]
    rows = (_claim_map(agent, node, held) for held in active)
    answer = {"node_id": node.node_id, "name": node.name, "reserved_mb": agent.claims.reserved_mb}
    if not request.caller.node:
        return {**answer, "claims": [*rows]}
    part = first_part(rows)
    return {**answer, "claims": part, "more": len(part) < len(active)}


async def _all_claims(request: Request, node: NodeRecord) -> Answer:
    """Returns the claims on another node. Its agent answers in parts, because a call between nodes has a size limit."""
    answer = await request.forward(node, "claims")
    rows, more = answer["claims"], answer.pop("more", False)
    while more is True and 0 < len(rows) < MAX_CLAIMS:
        part = await request.forward(node, "claims", after=rows[-1]["fence"])
        rows += part["claims"]
        more = part.get("more") if part["claims"] else False
    return answer


def _target(request: Request) -> NodeRecord:
    wanted = request.arguments["node"]
    return find_node(request.agent.view, wanted or request.agent.node_id)


def check_ttl(request: Request, node: NodeRecord | None) -> None:
    """Raises NoPermission when a caller who is not an administrator wants a lease over `GROUP_TTL_SECONDS`.

    Both the caller's agent and the agent of the claimed `node` run this check. Without encryption, the claimed node
    treats no remote caller as an administrator.
    """
    ttl, caller, agent = request.arguments["ttl_s"], request.caller, request.agent
    if ttl is None or ttl <= GROUP_TTL_SECONDS or caller.level is Level.ADMIN:
        return
    is_here = node is not None and node.node_id == agent.node_id and not caller.node
    sudo = (
        ", or use sudo" if is_here or agent.keys is not None else "; longer claims on other nodes need gossip.key_file"
    )
    raise NoPermission(
        f"a claim for {ttl} s needs admin permission; this user may claim for at most {GROUP_TTL_SECONDS:.0f} s",
        hint=f"claim for 1 h and renew the claim before it ends{sudo}",
        path="ttl_s",
    )


def _check_owner(request: Request, held: Claim | None) -> None:
    """Raises NoPermission unless the caller made the claim, on the same node, or is an administrator.

    With encryption, administrators of all nodes pass. Without it, administrators of this node pass, and root on the
    node where the claim was made. This gives root no new power: its agent could name any user as the caller anyway.
    """
    caller = request.caller
    here = caller.node or request.agent.node_id
    is_root = held is not None and held.holder == here and caller.uid == 0
    if held is None or caller.level is Level.ADMIN or is_root or _is_owner(request, held):
        return
    maker, claimed = _name_or_id(request.agent, held.holder), _name_or_id(request.agent, request.agent.node_id)
    can_sudo = request.agent.keys is not None or not caller.node or held.holder == here
    hint = "use sudo" if can_sudo else "use sudo on " + " or ".join(dict.fromkeys((claimed, maker)))
    raise NoPermission(f"the claim {held.claim_id!r} belongs to user {held.uid} on {maker}", hint=hint)


def _is_owner(request: Request, held: Claim) -> bool:
    caller = request.caller
    return (held.holder, held.uid) == (caller.node or request.agent.node_id, caller.uid)


def _name_or_id(agent: AgentHandle, node_id: str) -> str:
    node = agent.view.get(node_id)
    return node_id if node is None else node.name


def _reason_to_deny(agent: AgentHandle, task: Task, reserved_mb: int) -> str:
    """Returns the reason why placement excludes this node for the task now; empty if the node can take the task."""
    here = agent.view.get(agent.node_id)
    if here is None:
        return "this node is not in its own member list yet"
    view = View.of((attrs.evolve(here, reserved_mb=reserved_mb),), here=here.node_id)
    decision = place(view, task, policy=Policy.agent, now=agent.now())
    if decision.ok:
        return ""
    ((_, reasons), *_) = decision.filtered.excluded
    return "; ".join(reason_text(reason) for reason in reasons)


def _denied(agent: AgentHandle, node: NodeRecord, why: str) -> Answer:
    fresh = agent.view.get(node.node_id) or node
    vitals = node_to_map(fresh, labels=False, now=agent.now(), here=agent.node_id)["vitals"]
    return {"granted": False, "reason": why, "vitals": vitals, **_node_fields(node), **dict.fromkeys(_CLAIM_FIELDS)}


def _claim_map(agent: AgentHandle, node: NodeRecord, held: Claim) -> dict[str, Any]:
    return {
        **_node_fields(node),
        "claim_id": held.claim_id,
        "fence": held.fence,
        "memory_mb": held.memory_mb,
        "gpus": list(held.gpus),
        "gpu_uuids": list(held.uuids),
        "expires_s": round(agent.claims.left(held), 3),
        "state": "hold" if held.is_held else "lease",
        "holder": held.holder,
        "uid": held.uid,
        "note": held.note,
    }


def _node_fields(node: NodeRecord) -> dict[str, Any]:
    return {"node_id": node.node_id, "name": node.name, "addr": node.addr, "generation": node.generation}

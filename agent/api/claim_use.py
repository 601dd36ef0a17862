"""Finds out what the work under this node's claims uses, for the argument `use` of the call `claims`.

The agent measures the GPUs itself. It may not read the memory of another user's processes, so it asks their keeper.
"""

from __future__ import annotations

import contextlib
import socket
import sys
from collections.abc import Mapping, Sequence

import trio

from ...capabilities.gpu_check import user_names
from ...capabilities.support.phrases import format_mb
from ..errors import BadFrame
from ..node.claims.claim import Claim
from ..node.claims.gpu_use import FilledShare
from ..protocol.frames import FrameReader
from ..protocol.keeper_socket import keeper_address, peer_uid
from .agent_handle import AgentHandle
from .registry import Answer

# Seconds to wait for the keepers. With a measurement of the GPUs, this must fit into a call between nodes.
_KEEPER_SECONDS = 1.0
_MAX_GREETING_BYTES = 1024
# Maximum number of keepers to ask at once, because each takes a descriptor.
_MAX_OPEN_SOCKETS = 16
# Maximum number of holders that the text about a shortage names.
_MAX_NAMED_HOLDERS = 3


async def measure_use(agent: AgentHandle, claims: Sequence[Claim]) -> Mapping[int, Answer]:
    """Measures the claims' use anew, and returns the known ones of `MEASURED_USE_FIELDS`, by fencing token."""
    fields: dict[int, Answer] = {claim.fence: {} for claim in claims}
    sockets = trio.Semaphore(_MAX_OPEN_SOCKETS)

    async def ask_keeper(claim: Claim) -> None:
        with trio.move_on_after(_KEEPER_SECONDS):
            async with sockets:
                fields[claim.fence] |= await _read_use_from_keeper(agent.node_id, claim)

    async with trio.open_nursery() as nursery:
        for claim in claims:
            if claim.adopted_by is not None and sys.platform == "linux":
                nursery.start_soon(ask_keeper, claim)
        if any(claim.gpus for claim in claims):
            await agent.claims.measure_and_refresh()

    for claim in claims:
        if shortage := agent.claims.accounting.gpu_use.use_of(claim).recent_shortage(agent.claims.now()):
            fields[claim.fence]["gpu_shortage"] = await _describe_shortage(shortage)
    return fields


async def _read_use_from_keeper(node_id: str, claim: Claim) -> Answer:
    """Returns the figures with which the claim's keeper greets a visitor; none if the claim has no keeper."""
    with contextlib.suppress(OSError, BadFrame), socket.socket(socket.AF_UNIX) as connection:
        connection.setblocking(False)
        connection.connect(keeper_address(node_id, claim.fence))
        if peer_uid(connection) == claim.adopted_by:
            await trio.lowlevel.wait_readable(connection)
            reader = FrameReader(_MAX_GREETING_BYTES)
            reader.feed(connection.recv(_MAX_GREETING_BYTES))
            use = reader.next_message() or {}
            types = {"peak_memory_mb": int, "cpus_used": float}
            return {name: use[name] for name, kind in types.items() if type(use.get(name)) is kind}
    return {}


async def _describe_shortage(shortage: FilledShare) -> str:
    uids = {process.uid for process in shortage.outsiders if process.uid is not None}
    names = await trio.to_thread.run_sync(user_names, uids, abandon_on_cancel=True)
    holders = [
        (held_mb, f"{_describe_claim(claim)} held {format_mb(held_mb)} in a share of {format_mb(claim.gpu_memory_mb)}")
        for claim, held_mb in shortage.overusers
    ]
    for process in shortage.outsiders:
        owner = "" if process.uid is None else f" of {names[process.uid]}"
        held = format_mb(process.memory_mb) if process.memory_mb else "memory"
        text = f"{process.name or 'a process'}{owner} (pid {process.pid}) held {held} without a claim"
        holders.append((process.memory_mb or 0, text))
    largest = " and ".join(text for _, text in sorted(holders, reverse=True)[:_MAX_NAMED_HOLDERS])
    return f"GPU {shortage.gpu_index} had only {format_mb(shortage.available_mb)} for the job, because {largest}"


def _describe_claim(claim: Claim) -> str:
    work = f"job {claim.job}" if claim.job else f"claim {claim.claim_id}"
    return f"{work} of {claim.user or claim.uid}"

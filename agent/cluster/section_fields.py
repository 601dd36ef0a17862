"""Decodes the sections of a node into fields of its `NodeRecord`.

`DECODERS` has one function for each kind. The roster calls it once for each version of a section.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import attrs
import structlog

from ...gossip.values.member import Member, SectionKind
from ...placement.nodes.node_record import Engines, ResidentModel, Schedulable, ScheduleNote
from ...placement.request.task import LLAMA_CPP, LLAMA_SERVER
from ..node.claims.devices import decode_taken
from ..node.runtimes import RuntimesPayload
from ..node.sections import EnginesPayload, HistoryPayload, PayloadError, RecordPayload, SchedulePayload
from ..node.vitals import node_vitals

log: structlog.typing.FilteringBoundLogger = structlog.get_logger("shoal.agent")

# Maps the program name that detection reports for a model to the backend name that placement uses.
_BACKENDS = {LLAMA_SERVER: LLAMA_CPP}


def passing_fields(member: Member) -> dict[str, Any]:
    """Returns the `NodeRecord` fields that can change without an event for subscribers.

    Besides the vitals, these are `incarnation` and `since`. The incarnation grows when a node refutes a suspicion that
    never reached us. Our own `since` is set late, because our record is made before gossip has a clock.
    """
    return {
        "since": member.since,
        "incarnation": member.incarnation,
        "vitals": None if member.vitals is None else node_vitals(member.vitals),
        "vitals_at": member.vitals_at,
    }


def fields_of(kind: int, payload: bytes) -> dict[str, Any]:
    """Decodes a section. After a bug in the decoder, the section counts as one that cannot be decoded.

    Elsewhere a bug ends the agent, and systemd starts it again. But gossip brings a section to every agent, also after
    each restart, so it would keep the whole cluster down. Decoders change no state, so it is safe to go on.
    """
    try:
        return DECODERS[kind](payload)
    except Exception:
        log.exception("section.decoder_failed", kind=int(kind))
        return DECODERS[kind](b"")


def _record_fields(payload: bytes) -> dict[str, Any]:
    try:
        record = RecordPayload.decode(payload)
    except PayloadError as error:
        return {"error": str(error)}
    return {
        "name": record.name,
        "capabilities": record.capabilities,
        "bad_name": record.bad_name,
        "clock": record.clock,
        "sources": record.sources,
    }


def _schedule_fields(payload: bytes) -> dict[str, Any]:
    """Decodes a schedule. If it cannot be decoded, the node gets no new work."""
    try:
        schedule = SchedulePayload.decode(payload)
    except PayloadError as error:
        return {"schedulable": Schedulable.CORDONED, "error": str(error)}
    note = ScheduleNote(reason=schedule.reason, since=schedule.since, deadline=schedule.deadline)
    return {"schedulable": schedule.schedulable, "weight": schedule.weight, "schedule_note": note}


def _optional(field: str, decode: Callable[[bytes], object]) -> Callable[[bytes], dict[str, Any]]:
    """Returns the decoder of a section with one field, which keeps its default if the section cannot be decoded.

    This is safe: no client is sent to an unknown runtime, and the node's own agent decides about its claimed GPUs.
    """

    def fields(payload: bytes) -> dict[str, Any]:
        try:
            return {field: decode(payload)}
        except PayloadError:
            return {}

    return fields


def note_here(note: ScheduleNote, epoch: float) -> ScheduleNote:
    """Converts the times of a schedule note from its node's clock to our monotonic clock, by subtracting `epoch`."""
    since = None if note.since is None else note.since - epoch
    return attrs.evolve(note, since=since, deadline=None if note.deadline is None else note.deadline - epoch)


def here_and_now(engines: Engines, epoch: float) -> Engines:
    """Converts published engines for placement: backend names, and expiry times in our monotonic clock.

    `epoch`: the seconds to subtract from the publishing node's times.
    """
    if not engines.models:
        return engines
    models = tuple(
        ResidentModel(
            name=model.name,
            engine=_BACKENDS.get(model.engine, model.engine),
            vram_mb=model.vram_mb,
            expires_at=None if model.expires_at is None else model.expires_at - epoch,
        )
        for model in engines.models
    )
    return attrs.evolve(engines, models=models)


DECODERS: dict[int, Callable[[bytes], dict[str, Any]]] = {
    SectionKind.RECORD: _record_fields,
    SectionKind.SCHEDULE: _schedule_fields,
    SectionKind.RUNTIMES: _optional("runtimes", lambda payload: RuntimesPayload.decode(payload).runtimes),
    SectionKind.CLAIMS: _optional("gpus_taken", decode_taken),
    SectionKind.ENGINES: _optional("engines", lambda payload: EnginesPayload.decode(payload).engines),
    SectionKind.HISTORY: _optional("history", lambda payload: HistoryPayload.decode(payload).history),
}

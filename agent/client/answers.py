"""The shape of each call's answer, as far as commands read it.

Another program may be behind the socket, so a command checks each answer before it reads it.
"""

from __future__ import annotations

from .common_shapes import AGE, EXPLANATION, MOMENT, NAMED, PEER, ROW, SOURCE, TASK, TEXTS, VIEW, WHOLE_ROW, WORD
from .shapes import (
    COUNT,
    FLAG,
    INT,
    NOTHING,
    NUMBER,
    PLAIN,
    SCALAR,
    TEXT,
    Either,
    Fields,
    ListOf,
    MapOf,
    Where,
    one_of,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from typing import Any

    from .shapes import Shape


_FOUND = Fields(
    {
        "nodes": ListOf(ROW),
        "view": VIEW,
        "fallback": Either(NOTHING, COUNT),
        "warnings": TEXTS,
        "explanation": Either(NOTHING, EXPLANATION),
    },
)
_PLACED = Fields(
    {
        "ok": FLAG,
        "nodes": ListOf(NAMED.also({"fit_score": INT, "is_local": FLAG, "tier": Either(NOTHING, TEXT), "age_s": AGE})),
        "eligible": INT,
        "seed": INT,
        "fallback": Either(NOTHING, COUNT),
        "task": TASK,
        "view": VIEW,
        "warnings": TEXTS,
        "explanation": Either(NOTHING, EXPLANATION),
        "decided_by": Either(NOTHING, WORD),
        "runner_up": Either(NOTHING, NAMED.also({"fit_score": INT})),
    },
)
_CHOSEN = _PLACED.also({"ok": Where(FLAG, bool, "true")})
_EXPLAINED = {"explanation": EXPLANATION}
# The node on which it was recorded, and the user there.
_RECORDED = {"recorded_by": TEXT, "recorded_by_name": TEXT, "uid": Either(NOTHING, INT)}
_RUN = Fields(
    {
        "node": TEXT,
        "name": TEXT,
        "workload_class": TEXT,
        "tool": TEXT,
        "backend": TEXT,
        "model_name": TEXT,
        "success": FLAG,
        "wall_ms": INT,
        "peak_ram_mb": INT,
        "peak_vram_mb": INT,
        "samples": INT,
        "age_s": INT,
    },
    _RECORDED,
)
_FAILURE = Fields(
    {
        "node": TEXT,
        "name": TEXT,
        "workload_class": TEXT,
        "tool": TEXT,
        "backend": TEXT,
        "surface": TEXT,
        "failure_class": TEXT,
        "count": INT,
        "blocking": FLAG,
        "active": FLAG,
        "age_s": INT,
        "for_s": INT,
    },
    _RECORDED,
)
_KEY = Fields(
    {
        "id": WORD,
        "in_use": FLAG,
        "have": INT,
        "using": INT,
        "lacking": TEXTS,
        "gone_lacking": TEXTS,
        "removed": FLAG,
    }
)
_REMOVED = Fields({"id": WORD, "accepted_s": INT, "cut_off": TEXTS})
_RING = Fields(
    {"target": Either(NOTHING, WORD), "members": INT, "gone": TEXTS, "stored": FLAG, "keys": ListOf(_KEY)},
)
_PLACE = {"node_id": TEXT, "name": TEXT, "addr": TEXT, "generation": INT}
_CLAIM = Fields(
    {
        **_PLACE,
        "claim_id": TEXT,
        "fence": INT,
        "memory_mb": INT,
        "gpus": ListOf(INT),
        "gpu_uuids": TEXTS,
        "expires_s": NUMBER,
        "state": WORD,
        "holder": TEXT,
        "uid": INT,
        "note": TEXT,
    }
)
_DENIED = {name: NOTHING for name in _CLAIM.must if name not in _PLACE}
_CLAIMED = Either(
    _CLAIM.also({"granted": Where(FLAG, bool, "true"), "reason": NOTHING, "vitals": NOTHING}),
    Fields(
        {
            **_PLACE,
            **_DENIED,
            "granted": FLAG,
            "reason": TEXT,
            "vitals": Either(NOTHING, MapOf(Either(NOTHING, SCALAR))),
        }
    ),
)
_SCHEDULED = Fields(
    {"node_id": TEXT, "name": TEXT, "schedulable": TEXT, "weight": INT, "changed": FLAG},
    {"deadline_s": Either(NOTHING, INT)},
)
_LABELS = Fields({"labels": MapOf(SCALAR)}, {"sources": MapOf(SOURCE)})
_EVENT = Either(
    Fields({"event": one_of("resumed", "bookmark"), "token": TEXT}),
    Fields({"event": TEXT, "nodes": ListOf(ROW)}),
    Fields(
        {
            "event": TEXT,
            "node_id": TEXT,
            "at": MOMENT,
            "node": Either(NOTHING, ROW),
            "other": Either(NOTHING, ROW),
        }
    ),
)


def _find(args: Mapping[str, Any]) -> Shape:
    """Returns the shape for `find`. An empty answer must have the explanation, if requested."""
    if not args.get("explain"):
        return _FOUND
    return Either(_FOUND.also({"nodes": Where(ListOf(ROW), bool, "nodes")}), _FOUND.also(_EXPLAINED))


def _place(args: Mapping[str, Any]) -> Shape:
    why = args.get("explain")
    chosen = _CHOSEN.also(_EXPLAINED) if why == "always" else _CHOSEN
    return Either(chosen, _PLACED.also({"ok": Where(FLAG, lambda ok: not ok, "false"), **_EXPLAINED}))


_ANSWERS: dict[str, Shape | Callable[[Mapping[str, Any]], Shape]] = {
    "status": Fields(
        {"name": TEXT, "node_id": TEXT, "members": MapOf(INT)},
        {"isolated": FLAG, "joined": FLAG, "seeds": TEXTS, "warnings": TEXTS, "missed": ListOf(PEER)},
    ),
    "members": Fields({"nodes": ListOf(ROW), "isolated": FLAG, "warnings": TEXTS}, {"view": VIEW}),
    "show": Fields({"node": WHOLE_ROW}, {"view": VIEW}),
    "find": _find,
    "place": _place,
    "explain": Fields({"explanation": EXPLANATION, "view": VIEW}),
    "observe": Fields({"observation": _RUN, "warnings": TEXTS}),
    "fail": Fields({"failure": Either(NOTHING, _FAILURE), "warnings": TEXTS}),
    "override": Fields({"lifted": ListOf(_FAILURE), "warnings": TEXTS}),
    "history": Fields(
        {"history": ListOf(Either(_RUN.also({"what": one_of("run")}), _FAILURE.also({"what": one_of("failure")})))},
        {"warnings": TEXTS},
    ),
    "watch": _EVENT,
    "wait": Fields({"alive": INT}),
    "join": Fields({"asked": INT, "answered": INT}),
    "forget": Fields({"node_id": TEXT, "name": TEXT}),
    "cordon": _SCHEDULED,
    "uncordon": _SCHEDULED,
    "drain": _SCHEDULED,
    "weight": _SCHEDULED,
    "claim": _CLAIMED,
    "claim_held": Either(_CLAIMED, Fields({"lost": TEXT, "claim_id": TEXT})),
    "publish_runtime": Fields({"published": FLAG, "node_id": TEXT, "generation": INT}),
    "renew": _CLAIM,
    "release": Fields({"claim_id": TEXT, "node_id": TEXT, "name": TEXT, "released": FLAG}),
    "claims": Fields({"node_id": TEXT, "name": TEXT, "reserved_mb": INT, "claims": ListOf(_CLAIM)}),
    "place_claim": _PLACED.also(
        {
            "node": Either(NOTHING, NAMED),
            "claim": Either(NOTHING, _CLAIMED),
            "denied": ListOf(NAMED.also({"reason": TEXT})),
        }
    ),
    "labels_list": _LABELS,
    "labels_unset": Fields({"unset": TEXTS}),
    "reload": Fields(
        {
            "added": MapOf(SCALAR),
            "removed": MapOf(SCALAR),
            "changed": MapOf(Where(ListOf(SCALAR), lambda pair: len(pair) == 2, "the value before and after")),
            "devices_changed": FLAG,
            "needs_restart": ListOf(WORD),
            "warnings": TEXTS,
        }
    ),
    "doctor": Fields(
        {"well": FLAG, "findings": ListOf(Fields({"check": TEXT, "level": TEXT, "what": TEXT, "todo": TEXT}))}
    ),
    "keys_list": _RING,
    "keys_install": Fields({"id": WORD, "stored": FLAG}),
    "keys_remove": _REMOVED,
    "keys_rotate": _RING.also({"target": WORD}),
}


# Names of shapes in the API documentation.
NAMED_SHAPES: dict[str, Shape] = {
    "Node": ROW,
    "WholeNode": WHOLE_ROW,
    "View": VIEW,
    "Explanation": EXPLANATION,
    "Task": TASK,
    "Run": _RUN,
    "Failure": _FAILURE,
    "Key": _KEY,
}


def answer_schema(call: str) -> dict[str, Any]:
    """Returns the JSON Schema of a call's answer, for any arguments."""
    whatever_is_asked: dict[str, Shape] = {"find": _FOUND, "place": _PLACED}
    return getattr(whatever_is_asked.get(call) or _ANSWERS.get(call), "schema", {"type": "object"})


def check_answer(call: str, args: Mapping[str, Any], answer: object) -> None:
    """Raises NoFit if an agent cannot have given this answer to the call."""
    known = _ANSWERS.get(call, PLAIN)
    shape: Shape = known(args) if callable(known) else known
    shape.check(answer)

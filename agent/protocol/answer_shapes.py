"""The schema (*shape*) of the response to each API call.

The OpenAPI document and the table in docs/reference/http.md are generated from these schemas. CLI commands also
validate each response before they read it, because a program other than shoal may be listening on the socket.
`shape_parts` has the building blocks, and `claim_shapes` the schemas of the calls about claims.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...capabilities.values.checks import Check, Schema, any_of, one_of
from .claim_shapes import CLAIM_ANSWERS, CLAIMED
from .shape_parts import (
    AGE,
    COUNT,
    EXPLANATION,
    FLAG,
    INT,
    MOMENT,
    NAMED,
    NEED,
    NODE,
    NUMBER,
    PEER,
    PLAIN,
    SCALAR,
    SERVED,
    SOURCE,
    TASK,
    TEXT,
    TEXTS,
    VIEW,
    WHOLE_NODE,
    WORD,
    WORKER,
    Fields,
    by_name,
    many,
    nullable,
)

_SERVICE = Fields(
    {
        **dict.fromkeys(("name", "state", "level", "text"), TEXT),
        **dict.fromkeys(("user", "supervisor", "failure"), nullable(TEXT)),
        **dict.fromkeys(("ready", "draining", "suspect", "starting", "revision"), INT),
        **dict.fromkeys(("wanted", "outdated", "given_up", "failed_at"), nullable(INT)),
        "is_supervised": FLAG,
        "lost_on": TEXTS,
    },
    {
        "avoided": many(Fields(dict.fromkeys(("node", "handle", "proxy", "why"), TEXT))),
        "old_standbys": TEXTS,
        "on_cpu": nullable(TEXT),
        **dict.fromkeys(("on_one_node", "phase", "phase_text", "unhealthy", "slow"), nullable(TEXT)),
        "load_fails": FLAG,
    },
)
_FOUND = Fields(
    {
        "nodes": many(NODE),
        "view": VIEW,
        "fallback": nullable(COUNT),
        "warnings": TEXTS,
        "explanation": nullable(EXPLANATION),
    },
    {"total": nullable(INT), "known": INT, "isolated": FLAG, "value_warnings": TEXTS},
)
_PLACED = Fields(
    {
        "ok": FLAG,
        "nodes": many(NAMED.also({"fit_score": INT, "is_local": FLAG, "tier": nullable(TEXT), "age_s": AGE})),
        "eligible": INT,
        "seed": INT,
        "fallback": nullable(COUNT),
        "task": TASK,
        "view": VIEW,
        "warnings": TEXTS,
        "explanation": nullable(EXPLANATION),
        "decided_by": nullable(WORD),
        "runner_up": nullable(NAMED.also({"fit_score": INT})),
    },
    {
        "fit_score": nullable(INT),
        "is_local": nullable(FLAG),
        "tool": nullable(TEXT),
        "need": nullable(NEED),
        "served": nullable(SERVED),
    },
)
_CHOSEN = _PLACED.also({"ok": FLAG.where(bool, "true")})
_EXPLAINED = {"explanation": EXPLANATION}
# The fields of a history entry that identify the node and the user that recorded it.
_RECORDED_BY_FIELDS = {"recorded_by": TEXT, "recorded_by_name": TEXT, "uid": nullable(INT)}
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
    _RECORDED_BY_FIELDS,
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
    _RECORDED_BY_FIELDS,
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
    },
    {"not_using": TEXTS, "dead_lacking": TEXTS},
)
_REMOVED = Fields({"id": WORD, "accepted_s": INT, "cut_off": TEXTS})
_KEYRING = Fields(
    {"target": nullable(WORD), "members": INT, "gone": TEXTS, "stored": FLAG, "keys": many(_KEY)},
    {"in_use": WORD, "dead": TEXTS, "not_awaited": TEXTS},
)
_SCHEDULED = Fields(
    {"node_id": TEXT, "name": TEXT, "schedulable": TEXT, "weight": INT, "changed": FLAG},
    {"reason": nullable(TEXT), "deadline_s": nullable(INT)},
)
_LABELS = Fields({"labels": by_name(SCALAR)}, {"sources": by_name(SOURCE)})
_EVENT = any_of(
    Fields({"event": one_of("resumed", "bookmark"), "token": TEXT}, {"isolated": FLAG}),
    Fields({"event": TEXT, "nodes": many(NODE)}, {"partial": FLAG, "isolated": FLAG, "token": TEXT}),
    Fields(
        {
            "event": TEXT,
            "node_id": TEXT,
            "at": MOMENT,
            "node": nullable(NODE),
            "other": nullable(NODE),
        },
        {"keys": TEXTS, "detail": nullable(TEXT), "token": TEXT},
    ),
)


def _find_response_schema(args: Mapping[str, Any]) -> Check:
    """Returns the schema of the `find` response for the given call arguments.

    If the caller asked for an explanation, a response without nodes must contain one.
    """
    if not args.get("explain"):
        return _FOUND
    return any_of(_FOUND.also({"nodes": many(NODE).where(bool, "nodes")}), _FOUND.also(_EXPLAINED))


def _place_response_schema(args: Mapping[str, Any]) -> Check:
    """Returns the schema of the `place` response for the given call arguments.

    With `explain="always"`, the response must contain an explanation. With any other value but "never", only a failed
    placement must.
    """
    explain_mode = args.get("explain", "never")
    if explain_mode == "never":
        return _PLACED
    chosen = _CHOSEN.also(_EXPLAINED) if explain_mode == "always" else _CHOSEN
    return any_of(chosen, _PLACED.also({"ok": FLAG.where(lambda ok: not ok, "false"), **_EXPLAINED}))


_ANSWERS: dict[str, Check] = {
    "hello": Fields(
        {"protocol": many(INT), "features": TEXTS, "version": TEXT, "node_id": TEXT, "level": TEXT, "calls": TEXTS}
    ),
    "models": Fields({"models": many(SERVED)}, {"warnings": TEXTS, "value_warnings": TEXTS}),
    "version": Fields({"version": TEXT, "protocol": many(INT), "python": TEXT}),
    "status": Fields(
        {"name": TEXT, "node_id": TEXT, "members": by_name(INT)},
        {
            **dict.fromkeys(("addr", "cluster", "profile", "schedulable", "state_dir", "version"), TEXT),
            **dict.fromkeys(("address_why", "unreachable", "encryption", "metrics"), nullable(TEXT)),
            **dict.fromkeys(("isolated", "joined", "leaving"), FLAG),
            **dict.fromkeys(("generation", "weight", "watchers", "round_trip_ms"), INT),
            **dict.fromkeys(("seeds", "warnings", "http", "forgotten"), TEXTS),
            **dict.fromkeys(("gossip", "calls"), by_name(NUMBER)),
            "disk_free_mb": by_name(nullable(INT)),
            "job_ports": many(INT),
            "program_pid": nullable(INT),
            **dict.fromkeys(("missed", "long_dead"), many(PEER)),
            "uptime_s": NUMBER,
        },
    ),
    "members": Fields(
        {"nodes": many(NODE), "isolated": FLAG, "warnings": TEXTS}, {"view": VIEW, "value_warnings": TEXTS}
    ),
    "show": Fields({"node": WHOLE_NODE}, {"view": VIEW}),
    "workers": Fields(
        {"workers": many(WORKER), "supervisors": many(WORKER), "changes_s": nullable(NUMBER), "view": VIEW},
        {"notes": many(WORKER), "warnings": TEXTS},
    ),
    "services": Fields({"services": many(_SERVICE), "view": VIEW}),
    "find": _FOUND,
    "place": _PLACED,
    "explain": Fields({"explanation": EXPLANATION, "view": VIEW}),
    **dict.fromkeys(("observe", "observe_own"), Fields({"observation": _RUN, "warnings": TEXTS})),
    "fail": Fields({"failure": nullable(_FAILURE), "warnings": TEXTS}),
    "override": Fields({"lifted": many(_FAILURE), "warnings": TEXTS}),
    "history": Fields(
        {"history": many(any_of(_RUN.also({"what": one_of("run")}), _FAILURE.also({"what": one_of("failure")})))},
        {"warnings": TEXTS},
    ),
    "watch": _EVENT,
    "replicate": Fields(
        {"event": TEXT, "nodes": many(PLAIN)},
        {
            "token": TEXT,
            "now": NUMBER,
            "here": TEXT,
            "isolated": FLAG,
            "gone": TEXTS,
            "history": PLAIN,
            "epoch": PLAIN,
            "unjoined_s": nullable(NUMBER),
        },
    ),
    "wait": Fields({"alive": INT}, {"known": INT, "warnings": TEXTS, "value_warnings": TEXTS}),
    "leave": Fields({}),
    "join": Fields({"asked": INT, "answered": INT}),
    "forget": Fields({"node_id": TEXT, "name": TEXT}),
    "cordon": _SCHEDULED,
    "uncordon": _SCHEDULED,
    "drain": _SCHEDULED,
    "weight": _SCHEDULED,
    "shutting_down": Fields({"jobs": INT}),
    **CLAIM_ANSWERS,
    "report_health": Fields({}),
    "publish_runtime": Fields({"published": FLAG, "node_id": TEXT, "generation": INT}, {"user": TEXT}),
    "place_claim": _PLACED.also(
        {
            "node": nullable(NAMED),
            "claim": nullable(CLAIMED),
            "denied": many(NAMED.also({"reason": TEXT})),
        }
    ),
    "labels_list": _LABELS,
    "labels_set": Fields({"labels": by_name(SCALAR)}),
    "labels_unset": Fields({"unset": TEXTS}, {"labels": by_name(SCALAR)}),
    "reload": Fields(
        {
            "added": by_name(SCALAR),
            "removed": by_name(SCALAR),
            "changed": by_name(many(SCALAR).where(lambda pair: len(pair) == 2, "the value before and after")),
            "devices_changed": FLAG,
            "needs_restart": many(WORD),
            "warnings": TEXTS,
        }
    ),
    "doctor": Fields(
        {"well": FLAG, "findings": many(Fields({"check": TEXT, "level": TEXT, "what": TEXT, "todo": TEXT}))}
    ),
    "keys_list": _KEYRING,
    "keys_install": Fields({"id": WORD, "stored": FLAG}),
    "keys_invite": Fields({"voucher": TEXT}),
    "keys_use": Fields({"id": WORD}),
    "keys_remove": _REMOVED,
    "keys_rotate": _KEYRING.also({"target": WORD}),
}


# The schemas that the API documentation defines once under a name, and refers to elsewhere.
NAMED_SHAPES: dict[str, Check] = {
    "Node": NODE,
    "WholeNode": WHOLE_NODE,
    "Worker": WORKER,
    "View": VIEW,
    "Explanation": EXPLANATION,
    "Task": TASK,
    "Run": _RUN,
    "Failure": _FAILURE,
    "Key": _KEY,
}


def answer_schema(call: str) -> Schema:
    """Returns the JSON Schema of the response to an API call. The schema holds whatever arguments the call had."""
    return _ANSWERS[call].schema if call in _ANSWERS else {"type": "object"}


def check_answer(call: str, args: Mapping[str, Any], response: object) -> None:
    """Validates the agent's response to an API call, and raises ValueRefused if it does not match the call's schema."""
    if call == "find":
        validate = _find_response_schema(args)
    elif call == "place":
        validate = _place_response_schema(args)
    else:
        validate = _ANSWERS.get(call, PLAIN)
    validate(response)

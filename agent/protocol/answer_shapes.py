"""The schema (*shape*) of the response to each API call.

The OpenAPI document is generated from these schemas. CLI commands also validate each response before they read it,
because a program other than shoal may be listening on the socket.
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
    MapSchema,
    list_schema,
    nullable,
    string_map_schema,
)

_SERVICE = MapSchema(
    {
        **dict.fromkeys(("name", "state", "level", "text"), TEXT),
        **dict.fromkeys(("user", "supervisor", "failure"), nullable(TEXT)),
        **dict.fromkeys(("ready", "draining", "suspect", "starting", "revision"), INT),
        **dict.fromkeys(("wanted", "outdated", "given_up", "failed_at"), nullable(INT)),
        "is_supervised": FLAG,
        "lost_on": TEXTS,
    },
    {
        "avoided": list_schema(MapSchema(dict.fromkeys(("node", "handle", "proxy", "why"), TEXT))),
        "old_standbys": TEXTS,
        "on_cpu": nullable(TEXT),
        **dict.fromkeys(("on_one_node", "phase", "phase_text", "unhealthy", "slow"), nullable(TEXT)),
        "load_fails": FLAG,
    },
)
_FOUND = MapSchema(
    {
        "nodes": list_schema(NODE),
        "view": VIEW,
        "fallback": nullable(COUNT),
        "warnings": TEXTS,
        "explanation": nullable(EXPLANATION),
    },
    {"total": nullable(INT), "known": INT, "isolated": FLAG},
)
_PLACED = MapSchema(
    {
        "ok": FLAG,
        "nodes": list_schema(
            NAMED.with_fields({"fit_score": INT, "is_local": FLAG, "tier": nullable(TEXT), "age_s": AGE})
        ),
        "eligible": INT,
        "seed": INT,
        "fallback": nullable(COUNT),
        "task": TASK,
        "view": VIEW,
        "warnings": TEXTS,
        "explanation": nullable(EXPLANATION),
        "decided_by": nullable(WORD),
        "runner_up": nullable(NAMED.with_fields({"fit_score": INT})),
    },
    {
        "fit_score": nullable(INT),
        "is_local": nullable(FLAG),
        "tool": nullable(TEXT),
        "need": nullable(NEED),
        "served": nullable(SERVED),
        "is_understood": FLAG,
    },
)
_CHOSEN = _PLACED.with_fields({"ok": FLAG.where(bool, "true")})
_EXPLAINED = {"explanation": EXPLANATION}
# The fields of a history entry that identify the node and the user that recorded it.
_RECORDED_BY_FIELDS = {"recorded_by": TEXT, "recorded_by_name": TEXT, "uid": nullable(INT)}
_RUN = MapSchema(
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
_FAILURE = MapSchema(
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
_KEY = MapSchema(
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
_REMOVED = MapSchema({"id": WORD, "accepted_s": INT, "cut_off": TEXTS})
_KEYRING = MapSchema(
    {"target": nullable(WORD), "members": INT, "gone": TEXTS, "stored": FLAG, "keys": list_schema(_KEY)},
    {"in_use": WORD, "dead": TEXTS, "not_awaited": TEXTS},
)
_SCHEDULED = MapSchema(
    {"node_id": TEXT, "name": TEXT, "schedulable": TEXT, "weight": INT, "changed": FLAG},
    {"reason": nullable(TEXT), "deadline_s": nullable(INT)},
)
_LABELS = MapSchema({"labels": string_map_schema(SCALAR)}, {"sources": string_map_schema(SOURCE)})
_EVENT = any_of(
    MapSchema({"event": one_of("resumed", "bookmark"), "token": TEXT}, {"isolated": FLAG}),
    MapSchema({"event": TEXT, "nodes": list_schema(NODE)}, {"partial": FLAG, "isolated": FLAG, "token": TEXT}),
    MapSchema(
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
    return any_of(_FOUND.with_fields({"nodes": list_schema(NODE).where(bool, "nodes")}), _FOUND.with_fields(_EXPLAINED))


def _place_response_schema(args: Mapping[str, Any]) -> Check:
    """Returns the schema of the `place` response for the given call arguments.

    The argument `explain` decides whether the response must contain an explanation. With "always" it must, and with
    "never" it need not. With any other value, it must if the placement failed.
    """
    explain_mode = args.get("explain", "never")
    if explain_mode == "never":
        return _PLACED
    chosen = _CHOSEN.with_fields(_EXPLAINED) if explain_mode == "always" else _CHOSEN
    return any_of(chosen, _PLACED.with_fields({"ok": FLAG.where(lambda ok: not ok, "false"), **_EXPLAINED}))


_ANSWERS: dict[str, Check] = {
    "hello": MapSchema(
        {
            "protocol": list_schema(INT),
            "features": TEXTS,
            "version": TEXT,
            "node_id": TEXT,
            "level": TEXT,
            "calls": TEXTS,
        }
    ),
    "models": MapSchema({"models": list_schema(SERVED)}, {"warnings": TEXTS}),
    "addresses": MapSchema({"hosts": TEXTS, "networks": TEXTS}),
    "version": MapSchema({"version": TEXT, "protocol": list_schema(INT), "python": TEXT}),
    "status": MapSchema(
        {"name": TEXT, "node_id": TEXT, "members": string_map_schema(INT)},
        {
            **dict.fromkeys(("addr", "cluster", "profile", "schedulable", "state_dir", "version"), TEXT),
            **dict.fromkeys(("address_why", "unreachable", "encryption", "metrics"), nullable(TEXT)),
            **dict.fromkeys(("isolated", "joined", "leaving"), FLAG),
            **dict.fromkeys(("generation", "weight", "watchers", "round_trip_ms"), INT),
            **dict.fromkeys(("seeds", "warnings", "http", "forgotten"), TEXTS),
            **dict.fromkeys(("gossip", "calls"), string_map_schema(NUMBER)),
            "absent_since": string_map_schema(INT),
            "disk_free_mb": string_map_schema(nullable(INT)),
            "job_ports": list_schema(INT),
            "program_pid": nullable(INT),
            **dict.fromkeys(("missed", "long_dead"), list_schema(PEER)),
            "uptime_s": NUMBER,
        },
    ),
    "members": MapSchema({"nodes": list_schema(NODE), "isolated": FLAG, "warnings": TEXTS}, {"view": VIEW}),
    "show": MapSchema({"node": WHOLE_NODE}, {"view": VIEW}),
    "workers": MapSchema(
        {
            "workers": list_schema(WORKER),
            "supervisors": list_schema(WORKER),
            "changes_s": nullable(NUMBER),
            "view": VIEW,
        },
        {"notes": list_schema(WORKER), "warnings": TEXTS},
    ),
    "services": MapSchema({"services": list_schema(_SERVICE), "view": VIEW}),
    "find": _FOUND,
    "place": _PLACED,
    "explain": MapSchema({"explanation": EXPLANATION, "view": VIEW}),
    **dict.fromkeys(("observe", "observe_own"), MapSchema({"observation": _RUN, "warnings": TEXTS})),
    "fail": MapSchema({"failure": nullable(_FAILURE), "warnings": TEXTS}),
    "override": MapSchema({"lifted": list_schema(_FAILURE), "warnings": TEXTS}),
    "history": MapSchema(
        {
            "history": list_schema(
                any_of(_RUN.with_fields({"what": one_of("run")}), _FAILURE.with_fields({"what": one_of("failure")}))
            )
        },
        {"warnings": TEXTS},
    ),
    "watch": _EVENT,
    "replicate": MapSchema(
        {"event": TEXT, "nodes": list_schema(PLAIN)},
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
    "wait": MapSchema({"alive": INT}, {"known": INT}),
    "leave": MapSchema({}),
    "join": MapSchema({"asked": INT, "answered": INT}),
    "forget": MapSchema({"node_id": TEXT, "name": TEXT}),
    "cordon": _SCHEDULED,
    "uncordon": _SCHEDULED,
    "drain": _SCHEDULED.with_fields({}, {"embedded": list_schema(TEXT)}),
    "weight": _SCHEDULED,
    "shutting_down": MapSchema({"jobs": INT}),
    **CLAIM_ANSWERS,
    "report_health": MapSchema({}),
    "publish_runtime": MapSchema({"published": FLAG, "node_id": TEXT, "generation": INT}, {"user": TEXT}),
    "place_claim": _PLACED.with_fields(
        {
            "node": nullable(NAMED),
            "claim": nullable(CLAIMED),
            "denied": list_schema(NAMED.with_fields({"reason": TEXT})),
        }
    ),
    "labels_list": _LABELS,
    "labels_set": MapSchema({"labels": string_map_schema(SCALAR)}),
    "labels_unset": MapSchema({"unset": TEXTS}, {"labels": string_map_schema(SCALAR)}),
    "reload": MapSchema(
        {
            "added": string_map_schema(SCALAR),
            "removed": string_map_schema(SCALAR),
            "changed": string_map_schema(
                list_schema(SCALAR).where(lambda pair: len(pair) == 2, "the value before and after")
            ),
            "devices_changed": FLAG,
            "needs_restart": list_schema(WORD),
            "warnings": TEXTS,
        }
    ),
    "doctor": MapSchema(
        {"well": FLAG, "findings": list_schema(MapSchema({"check": TEXT, "level": TEXT, "what": TEXT, "todo": TEXT}))}
    ),
    "keys_list": _KEYRING,
    "keys_install": MapSchema({"id": WORD, "stored": FLAG}),
    "keys_invite": MapSchema({"voucher": TEXT}),
    "keys_use": MapSchema({"id": WORD}),
    "keys_remove": _REMOVED,
    "keys_rotate": _KEYRING.with_fields({"target": WORD}),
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


def response_json_schema(call: str) -> Schema:
    """Returns the JSON Schema of the response to an API call. The schema is valid for any arguments of the call."""
    return _ANSWERS[call].schema if call in _ANSWERS else {"type": "object"}


def validate_response(call: str, args: Mapping[str, Any], response: object) -> None:
    """Validates the agent's response to an API call, and raises ValueRefused if it does not match the call's schema."""
    if call == "find":
        validate = _find_response_schema(args)
    elif call == "place":
        validate = _place_response_schema(args)
    else:
        validate = _ANSWERS.get(call, PLAIN)
    validate(response)

"""Lists all calls of the local API, and imports their handlers on demand. `MODULES` maps each module to its calls.

A module is imported when one of its calls is first used. Most agents are never asked for a placement or an explanation,
so they start sooner and use less memory without that code. But an import blocks the event loop, so in a large cluster
`daemon/agent.py` imports all these modules in advance.
"""

from __future__ import annotations

from importlib import import_module

from ..agent_handle import AgentHandle
from ..registry import Api, Call

MODULES: dict[str, tuple[str, ...]] = {
    "cluster": ("hello", "version", "status", "join", "leave", "forget", "doctor"),
    "nodes": ("members", "show", "workers", "addresses"),
    "services": ("services",),
    "wait": ("wait",),
    "placement": ("find", "place", "explain", "models"),
    "watch": ("watch",),
    "replicate": ("replicate",),
    "labels": ("labels_list", "labels_set", "labels_unset", "reload"),
    "schedule": ("cordon", "uncordon", "drain", "weight", "shutting_down"),
    "claims": ("claim",),
    "leases": ("renew", "release", "extend"),
    "cancel": ("cancel",),
    "usage": ("claims", "gpus", "capacity"),
    "past_usage": ("usage",),
    "reserve": ("reserve",),
    "place_claim": ("place_claim",),
    "held": ("claim_held", "reserve_held", "keep"),
    "publish": ("publish_runtime",),
    "health": ("report_health",),
    "user_processes": ("report_user_process", "user_processes"),
    "history": ("observe", "observe_own", "fail", "override", "history"),
    "keys": ("keys_list", "keys_install", "keys_rotate", "keys_use", "keys_remove", "keys_invite"),
}
_MODULE_BY_CLIENT_CALL = {name: module for module, names in MODULES.items() for name in names}
# Maps each call that only other agents may make to the module that declares the call.
_MODULE_BY_AGENT_ONLY_CALL = {"ticket": "line", "signal": "line", "renew_many": "leases"}


def _import_call_handler(name: str) -> Call:
    return getattr(
        import_module(f".{_MODULE_BY_CLIENT_CALL.get(name) or _MODULE_BY_AGENT_ONLY_CALL[name]}", __package__), name
    )


def api_for(agent: AgentHandle) -> Api:
    """Creates the API of an agent, with all calls registered. Each call's handler is imported on first use."""
    return Api(agent, _MODULE_BY_CLIENT_CALL, _import_call_handler, _MODULE_BY_AGENT_ONLY_CALL)

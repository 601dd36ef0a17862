"""Tells a caller which placement rules its agent is too old for: in the agent's refusal, or beside its grant."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...capabilities.record.release_features import is_older
from ..errors import from_wire
from .placement_rules import Rule, rules_in


def with_rules_named(reply: dict[str, Any], version: str, args: Mapping[str, Any]) -> dict[str, Any]:
    """Takes an error or the reply to a group's reservation, from an agent of this version."""
    lacking = [rule for rule in rules_in(args["options"]) if is_older(version, rule.since)]
    if lacking and type(reply.get("err")) is dict:
        return {**reply, "err": _with_advice(reply["err"], version, lacking)}
    if lacking and type(reply.get("ok")) is dict and reply["ok"].get("ok"):
        return {**reply, "ok": _with_warning(reply["ok"], version, lacking)}
    return reply


def _with_advice(error: dict[str, Any], version: str, lacking: list[Rule]) -> dict[str, Any]:
    """Rewords the refusal of an unknown option. The advice is in the message, because a waiting job shows no hint."""
    path = from_wire(error).details.get("path")
    refused = [rule for rule in lacking if path == f"options.{rule.keyword}" and not rule.was_ignored]
    if not refused and path == "options.same":  # the empty `same` of `as_options` stands for these rules
        refused = [rule for rule in lacking if rule.was_ignored]
    if not refused:
        return error
    flags = " and ".join(rule.flag for rule in refused)
    message = f"the agent of this node has the older release {version}; upgrade it to {refused[0].since} for {flags}"
    return {**error, "msg": message, "hint": None}


def _with_warning(answer: dict[str, Any], version: str, lacking: list[Rule]) -> dict[str, Any]:
    """Programs have always been granted such groups, so the grant stays."""
    keywords = " and ".join(rule.keyword for rule in lacking)
    warning = (
        f"the agent of this node has the older release {version}, which ignores {keywords} among the copies of a group;"
        f" upgrade it to {lacking[0].since}"
    )
    return {**answer, "warnings": [*answer.get("warnings", ()), warning]}

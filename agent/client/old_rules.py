"""Tells the user which placement rules, such as `--spread`, the local agent is too old to apply.

The notice replaces the agent's error message, or is added as a warning if the agent granted the request anyway.
`placement_rules.py` lists the release that each rule needs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...capabilities.record.release_features import is_older
from ..errors import from_wire
from .placement_rules import Rule, job_rules_set_in


def explain_unsupported_rules(reply: dict[str, Any], version: str, args: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the reply with a notice about any requested placement rules that an agent of `version` lacks.

    `reply` must be an error, or the reply to a reservation of a group of claims (gang scheduling).
    """
    unsupported_rules = [rule for rule in job_rules_set_in(args["options"]) if is_older(version, rule.since)]
    if unsupported_rules and type(reply.get("err")) is dict:
        return {**reply, "err": _add_upgrade_advice_to_error(reply["err"], version, unsupported_rules)}
    if unsupported_rules and type(reply.get("ok")) is dict and reply["ok"].get("ok"):
        return {**reply, "ok": _add_ignored_rules_warning(reply["ok"], version, unsupported_rules)}
    return reply


def _add_upgrade_advice_to_error(error: dict[str, Any], version: str, unsupported_rules: list[Rule]) -> dict[str, Any]:
    """Rewords an agent's "unknown option" error to say which release the rejected placement rules need.

    The advice goes into the message rather than the hint, because a waiting job displays no hint.
    """
    rejected_argument = from_wire(error).details.get("path")
    rejected_rules = [
        rule for rule in unsupported_rules if rejected_argument == f"options.{rule.keyword}" and not rule.was_ignored
    ]
    # The client sends an empty `same` option to make an old agent reject rules that it would otherwise silently ignore.
    # So name those ignored rules instead of `same`.
    if not rejected_rules and rejected_argument == "options.same":
        rejected_rules = [rule for rule in unsupported_rules if rule.was_ignored]
    if not rejected_rules:
        return error
    flags = " and ".join(rule.flag for rule in rejected_rules)
    needed_release = rejected_rules[0].since
    message = f"the agent of this node has the older release {version}; upgrade it to {needed_release} for {flags}"
    return {**error, "msg": message, "hint": None}


def _add_ignored_rules_warning(response: dict[str, Any], version: str, unsupported_rules: list[Rule]) -> dict[str, Any]:
    """Adds a warning to a granted reservation that the old agent has ignored some placement rules.

    This is not an error, because existing programs have always been granted such reservations.
    """
    keywords = " and ".join(rule.keyword for rule in unsupported_rules)
    warning = (
        f"the agent of this node has the older release {version}, which ignores {keywords} among the copies of a group;"
        f" upgrade it to {unsupported_rules[0].since}"
    )
    return {**response, "warnings": [*response.get("warnings", ()), warning]}

"""Tells the user which placement rules, such as `--spread`, the local agent is too old to apply.

The notice replaces the agent's error message, or is added as a warning if the agent granted the request anyway.
`placement_rules.py` lists the release that each rule needs.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...capabilities.record.release_features import is_older
from ..errors import from_wire
from .placement_rules import PlacementRuleDefinition, list_job_rules_set_in_options


def explain_unsupported_rules(reply: dict[str, Any], version: str, args: Mapping[str, Any]) -> dict[str, Any]:
    """Adds upgrade advice to a reply if the request used placement rules that the agent is too old to apply.

    For example, the user passes `--spread rack` to an agent whose `version` is 0.14. If that agent rejected the rule,
    its error is reworded. If it granted the request and ignored the rule, a warning is added.

    Call this only for an error reply, or for the reply to a gang request (several claims at once).
    """
    unsupported_rules = [
        rule for rule in list_job_rules_set_in_options(args["options"]) if is_older(version, rule.since)
    ]
    if unsupported_rules and type(reply.get("err")) is dict:
        return {**reply, "err": _add_upgrade_advice_to_error(reply["err"], version, unsupported_rules)}
    if unsupported_rules and type(reply.get("ok")) is dict and reply["ok"].get("ok"):
        return {**reply, "ok": _add_ignored_rules_warning(reply["ok"], version, unsupported_rules)}
    return reply


def _add_upgrade_advice_to_error(
    error: dict[str, Any], version: str, unsupported_rules: list[PlacementRuleDefinition]
) -> dict[str, Any]:
    """Replaces an old agent's "unknown option" error with advice to upgrade, if the option is a placement rule.

    `unsupported_rules` are the request's rules that are newer than the agent's `version`. The advice goes into the
    error's message and not into its field `hint`, because a waiting job displays only the message.
    """
    rejected_rules = _find_rules_that_caused_error(error, unsupported_rules)
    if not rejected_rules:
        return error
    flags = " and ".join(rule.flag for rule in rejected_rules)
    needed_release = rejected_rules[0].since
    message = f"the agent of this node has the older release {version}; upgrade it to {needed_release} for {flags}"
    return {**error, "msg": message, "hint": None}


def _find_rules_that_caused_error(
    error: dict[str, Any], unsupported_rules: list[PlacementRuleDefinition]
) -> list[PlacementRuleDefinition]:
    """Returns the placement rules that made an old agent reject the request, or [] if the cause is something else."""
    rejected_argument = from_wire(error).details.get("path")
    rejected_rules = [
        rule for rule in unsupported_rules if rejected_argument == f"options.{rule.keyword}" and not rule.was_ignored
    ]
    # An old agent would silently ignore rules such as `spread`. To prevent that, the client also sends an empty option
    # `same`, which the old agent rejects. The user never wrote `same`, so report the rules for which it was added.
    if not rejected_rules and rejected_argument == "options.same":
        return [rule for rule in unsupported_rules if rule.was_ignored]
    return rejected_rules


def _add_ignored_rules_warning(
    response: dict[str, Any], version: str, unsupported_rules: list[PlacementRuleDefinition]
) -> dict[str, Any]:
    """Returns a granted reservation with a warning that the agent, being too old, ignored some placement rules.

    An error would break existing programs, which have always been granted such reservations.
    """
    keywords = " and ".join(rule.keyword for rule in unsupported_rules)
    warning = (
        f"the agent of this node has the older release {version}, which ignores {keywords} among the copies of a group;"
        f" upgrade it to {unsupported_rules[0].since}"
    )
    return {**response, "warnings": [*response.get("warnings", ()), warning]}

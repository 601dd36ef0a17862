"""The flags of the placement rules, for every command that chooses nodes. `client.placement_rules` declares them."""

from __future__ import annotations

import argparse
from typing import Any

from ..client.placement_rules import JOB_RULES, RULES, Rule
from .parser import Argument, condition, option


def rule_flag(rule: Rule, preface: str = "") -> Argument:
    """Declares the flag of a rule. `preface` goes before its help text."""
    if rule.form.is_repeatable:
        return option(rule.usage, preface + rule.about, dest=rule.keyword, action="append")
    return condition(rule.usage, preface + rule.about, dest=rule.keyword)


JOB_RULE_FLAGS = tuple(map(rule_flag, JOB_RULES))


def typed_rules(options: argparse.Namespace) -> dict[str, Any]:
    """Returns the rules whose flags were given. Raises UsageError."""
    given = ((rule, getattr(options, rule.keyword, None)) for rule in RULES)
    return {rule.keyword: rule.form.parse(typed) for rule, typed in given if typed not in (None, [])}

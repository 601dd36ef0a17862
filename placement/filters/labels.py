"""Rules about a node's labels and name: the requirement, dedicated nodes, and the options that compare labels."""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from operator import attrgetter

from ...capabilities.requirement.failing import FailingTerm, first_undecided
from ...capabilities.requirement.refusals.undecided import explain_undecided
from ...capabilities.values.labels import form_of_key
from ..nodes.domains import typed_label_value
from ..nodes.facts import NodeFacts
from ..nodes.matching import capabilities_to_check
from ..nodes.only_for import is_admitted_by_only_for_setting, only_for_term_text
from ..situation import Situation
from .rule import LabelIndexed, OnlyLabelled, OnlyNamed, Reason, Remembered, Wording, rule
from .table import ReasonKind


def failing_term_text(term: FailingTerm) -> str:
    """Returns a failing term with the actual value: `gpu_vram_mb>=22888 (has 16384)`."""
    if type(term.actual) is bool:
        return f"{term.text} (is {'true' if term.actual else 'false'})"
    actual = "missing" if term.actual is None else f"has {form_of_key(term.key).format_value(term.actual)}"
    if undecided := first_undecided([term]):
        cause, hint = explain_undecided(undecided)
        return f"{undecided.text} (unclear for {undecided.actual}: {cause}; {hint})"
    return f"{term.text} ({actual})"


def _constraint_text(reason: Reason) -> str:
    return "requirement not met: " + ", ".join(failing_term_text(term) for term in reason.terms)


@rule(
    Wording(ReasonKind.CONSTRAINT, "the requirement", _constraint_text, is_permanent=True),
    asks=lambda situation: situation.task.requirement is not None and situation.task.requirement.constraints,
    shortcut=LabelIndexed(),
)
def requirement_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes a node that fails a term of the task's requirement."""
    requirement = situation.task.requirement
    if requirement is not None and (
        failing := requirement.check(capabilities_to_check(node, requirement, situation.now))
    ):
        yield Reason(ReasonKind.CONSTRAINT, terms=failing)


def _only_for_text(reason: Reason) -> str:
    if not reason.wanted:
        return "takes only work that names the node, until its label of only_for is known"
    return f"takes only work that requires {reason.wanted}, or that names the node"


def _requirement_and_its_time(situation: Situation) -> Hashable:
    """Returns the task's requirement, paired with the current time if a term about `node.age` depends on that."""
    requirement = situation.task.requirement
    return requirement, situation.now if requirement is not None and "node.age" in requirement.node_keys else None


@rule(
    Wording(ReasonKind.ONLY_FOR, "the node's only_for", _only_for_text, is_permanent=True),
    asks=_requirement_and_its_time,
    shortcut=Remembered(only=attrgetter("only_for")),
)
def only_for_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes a node with the setting `only_for`, unless the task's requirement explicitly asks for it."""
    if node.record is not None and not is_admitted_by_only_for_setting(node, situation.task.requirement, situation.now):
        yield Reason(ReasonKind.ONLY_FOR, wanted=only_for_term_text(node.record))


@rule(
    Wording(ReasonKind.AVOIDED, "the `avoid` option", "named in the `avoid` option", is_permanent=True),
    asks=attrgetter("options.avoid"),
    shortcut=OnlyNamed(attrgetter("avoided")),
)
def _avoidance_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    if situation.avoids(node):
        yield Reason(ReasonKind.AVOIDED)


def _anti_affinity_text(reason: Reason) -> str:
    label, value = str(reason.wanted), reason.actual
    shown = form_of_key(label).format_value(value) if isinstance(value, int) else value
    return f"anti-affinity: another node already has {label}={shown}"


@rule(
    Wording(ReasonKind.ANTI_AFFINITY, "the anti-affinity", _anti_affinity_text, is_permanent=True),
    Wording(
        ReasonKind.LABEL_NEEDED,
        "the label that a placement rule needs",
        lambda reason: f"has no label {reason.wanted}, which {reason.actual or 'spread or anti-affinity'} needs",
        is_permanent=True,
    ),
    asks=attrgetter("labels_needed"),
    shortcut=OnlyLabelled(labels=attrgetter("labels_needed"), values=attrgetter("apart_values")),
)
def _grouping_label_reasons(node: NodeFacts, situation: Situation) -> Iterator[Reason]:
    """Excludes a node that lacks a label which the options compare, such as `rack`, or is in a rack to stay out of."""
    for label in situation.labels_needed:
        value_type, value = typed_label_value(node, label)
        if value is None:
            option = "same" if label in situation.options.same else None
            yield Reason(ReasonKind.LABEL_NEEDED, wanted=label, actual=option)
        elif (label, (value_type, value)) in situation.apart_values:
            yield Reason(ReasonKind.ANTI_AFFINITY, wanted=label, actual=value)


RULES = (requirement_reasons, only_for_reasons, _avoidance_reasons, _grouping_label_reasons)

"""Suppresses warnings about ignored words in a task's description when the request already asks for the same thing.

For example, the parser ignores `rack a` in the description `a GPU in rack a`. That needs no warning if the request also
has the requirement `rack=a`. With the requirement `rack=b`, the warning stays.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from ...capabilities.language.parser import parse_requirement
from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.values.errors import CapabilityError
from ...capabilities.values.synonyms import native_value
from ..nodes.facts import NodeFacts
from ..nodes.node_record import NodeRecord
from ..request.mentions import word_matches_value
from ..request.unparsed_hardware import is_lower_bound, is_upper_bound
from ..request.unparsed_terms import looks_like_requirement_term
from ..resources.demand import MILLI_PER_UNIT
from .situation import Situation

ChosenNodes = Sequence[NodeFacts | NodeRecord]

_NAMING_KEYS = frozenset(("node.name", "node.id", "hostname"))
# Matches a number or version that does not continue a word, such as `12.4` in `cuda 12.4`, or `2` in `x2`.
_NUMBER = re.compile(r"(?<![\w.])x?([0-9]+(?:\.[0-9]+)*)")
_MACHINES = frozenset(("node", "nodes", "machine", "machines", "servers", "hosts", "boxes", "computers"))
_GPUS = frozenset(("gpu", "gpus", "cards"))
_CPUS = frozenset(("cpu", "cpus", "vcpu", "vcpus", "core", "cores", "threads"))
# Pairs words in a task's description with the requirement on the same subject, such as `cuda 12` with `cuda>=12`. Each
# key is a regular expression for the words. Its value is a regular expression for the start of the requirement.
_SUBJECTS = {
    "cuda": r"cuda",
    "rocm": r"\w*rocm",
    "driver": r"\w*driver",
    "compute": r"gpu_compute_capability|gpu\[.*compute",
    "gpu|card": r"gpu_count|gpu\[.*\]",
    "cpu|core|thread": r"cpu_count|cpu_physical",
}


def request_covers_phrase(phrase: str, situation: Situation, chosen: ChosenNodes) -> bool:
    """Returns True if the request already asks for what `phrase` says, so ignoring the phrase needs no warning.

    `phrase` is a part of the task's free-text description that the parser did not use. `chosen` holds the selected
    nodes, and is empty if the request was refused.
    """
    required = situation.task.requirement or PlacementRequirement()
    if looks_like_requirement_term(phrase) and _requirement_covers_term(phrase, required, chosen):
        return True
    return _requirement_covers_node_or_label_phrase(phrase, required, chosen) or _request_states_same_number(
        phrase, situation, chosen
    )


def _requirement_covers_term(term: str, requirement: PlacementRequirement, chosen: ChosenNodes) -> bool:
    """Returns True if the requirement already guarantees `term`, a condition such as `rack=a`.

    It does if it contains the term. It also does if it selects nodes by name, and all chosen nodes satisfy the term.
    """
    if requirement.is_empty():
        return False
    try:
        parsed = parse_requirement(term)
    except CapabilityError:
        return False
    if all(each in requirement.constraints for each in parsed.constraints):
        return True
    return (
        bool(chosen)
        and _selects_nodes_by_name(requirement)
        and all(parsed.satisfied_by(node.capabilities) for node in chosen)
    )


def _selects_nodes_by_name(requirement: PlacementRequirement) -> bool:
    return not _NAMING_KEYS.isdisjoint(requirement.node_keys | requirement.label_keys)


def _requirement_covers_node_or_label_phrase(
    phrase: str, requirement: PlacementRequirement, chosen: ChosenNodes
) -> bool:
    """Returns True if `phrase` names a node, a label value or an architecture that `requirement` already selects.

    Examples of such phrases are `on box1`, `rack a` and `arm64`.
    """
    first_word, *later_words = phrase.replace(": ", " ").split()
    last_word = later_words[-1] if later_words else first_word
    selects_by_name = _selects_nodes_by_name(requirement)
    # If no node was chosen, there are no labels to compare. Check only that the requirement mentions the last word.
    if not chosen:
        return last_word in re.split(r"[^\w.-]+", str(requirement).lower()) and not _NUMBER.search(phrase)
    may_name_node = first_word == "on" or not later_words
    if selects_by_name and may_name_node and all(str(node.name).lower() == last_word for node in chosen):
        return True
    # Treat a phrase of two words as a label and its value (`rack a`), and a single word as an architecture (`arm64`).
    if len(later_words) > 1:
        return False
    key = first_word if later_words else "arch"
    if not (selects_by_name or key in requirement.label_keys):
        return False
    values = (node.capabilities and node.capabilities.get(key) for node in chosen)
    return all(isinstance(value, str | int) and _word_matches_label_value(last_word, key, value) for value in values)


def _word_matches_label_value(word: str, key: str, value: str | int) -> bool:
    return word_matches_value(value, word) or native_value(key, word) == value


def _request_states_same_number(phrase: str, situation: Situation, chosen: ChosenNodes) -> bool:
    """Returns True if the request already states the number in `phrase`, a part of the task's description.

    The number may be the request's node count, its amount of GPUs or CPUs, or a value in its requirement.
    """
    numbers: list[str] = _NUMBER.findall(phrase)
    # Handle only a phrase with exactly one number, which must not be a memory size such as `8 gb`.
    if len(numbers) != 1 or re.search(r"[0-9] ?[mgt]i?b?\b", phrase):
        return False
    number = numbers[0]
    if number.isdecimal() and is_lower_bound(phrase):
        number = str(int(number) + 1)  # The phrase `more than 2` asks for at least 3.
    amount = _requested_amount(phrase, situation, chosen)
    if amount is not None and f"{amount:g}" == number and not is_upper_bound(phrase):
        return True
    # Look for a requirement term with the same subject, the same number and the same direction of comparison.
    required = situation.task.requirement or PlacementRequirement()
    term_pattern = next((pattern for subject, pattern in _SUBJECTS.items() if re.search(subject, phrase)), None)
    if term_pattern is None:
        return False
    terms = (str(PlacementRequirement((term,))) for term in required.constraints)
    return any(
        re.match(term_pattern, term) and number in _NUMBER.findall(term) and ("<" in term) == is_upper_bound(phrase)
        for term in terms
    )


def _requested_amount(phrase: str, situation: Situation, chosen: ChosenNodes) -> float | None:
    """Returns how many nodes, GPUs or CPUs the request asks for, depending on which of the three `phrase` mentions.

    Returns None if the phrase mentions none of the three, or if the request states no such amount.
    """
    demand = situation.task.demand
    # The number is not a count if it is the value of a flag, or the index of a device as in `gpu 0`.
    if re.match(r"-|[cg]pu [0-9]", phrase):
        return None
    nouns = set(re.split(r"[ :=<>-]+", phrase))
    if nouns & _MACHINES:
        count = max(situation.options.count, len(chosen))
        # Ignore a count of 1, because words such as `node:1` are more likely an address than a count.
        return count if count > 1 else None
    if demand and nouns & _GPUS:
        return demand.gpu_milli / MILLI_PER_UNIT
    if demand and nouns & _CPUS:
        return demand.cpus_milli / MILLI_PER_UNIT
    return None

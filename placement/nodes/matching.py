"""The record against which a requirement is checked: the node's capabilities, plus node facts if it asks for them.

`node.name`, `node.id`, `node.state`, `node.address`, `node.age`, runtimes and models are not in the capability
record, because each answering node has its own view of them. They are added only for a requirement that names one:
copying sixty labels for each node costs more than checking the other terms. All rules, calls and preferences use this
module, so a term has the same meaning in all of them.
"""

from __future__ import annotations

from collections.abc import Iterable

from ...capabilities.record.record import NodeCapabilities
from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.values.values import CapValue
from ..request.options import Preference
from .facts import NodeFacts
from .node_record import NodeRecord
from .runtimes import matching_runtimes
from .served_models import meets_model_term

_NO_LABELS = NodeCapabilities()


def capabilities_to_check(
    node: NodeRecord | NodeFacts, requirement: PlacementRequirement, now: float
) -> NodeCapabilities | None:
    """Returns the labels against which the requirement is checked for this node.

    These are the node's capabilities, plus facts such as `node.name` if the requirement uses any. If the capabilities
    are unknown, the result is None, unless the requirement uses only such facts.

    `now` must come from the same clock as the node's `vitals_at`.
    """
    record = node.capabilities
    if not requirement.node_keys:
        return record
    if record is None and requirement.label_keys:
        return None
    return (record or _NO_LABELS).beside(_node_facts_as_labels(node, requirement.node_keys, now))


def meets_requirement(node: NodeRecord | NodeFacts, requirement: PlacementRequirement, now: float) -> bool:
    """Returns True if the node satisfies all terms."""
    return requirement.satisfied_by(capabilities_to_check(node, requirement, now))


def preference_points(node: NodeRecord | NodeFacts, preferences: Iterable[Preference], now: float) -> int:
    """Returns the sum of the weights of the preferences that the node satisfies."""
    return sum(preference.weight for preference in preferences if meets_requirement(node, preference.requirement, now))


def _node_facts_as_labels(node: NodeRecord | NodeFacts, keys: Iterable[str], now: float) -> dict[str, CapValue]:
    """Returns the node's name, id, state, address and load report age as labels, for a requirement to check.

    If one of `keys` names a runtime or a model that the node has, that key is added with the value True.
    """
    record = node if isinstance(node, NodeRecord) else node.record
    facts: dict[str, CapValue] = {
        "node.name": node.name,
        "node.id": node.node_id,
        "node.state": node.state.value,
        "node.address": "" if record is None else record.addr,
    }
    if node.vitals_at is not None:
        facts["node.age"] = max(0, int(now - node.vitals_at))
    if record is not None and record.runtimes:
        facts |= {key: True for key in keys if matching_runtimes(record.runtimes, key)}
    if record is not None and record.engines is not None:
        facts |= {key: True for key in keys if meets_model_term(record, key)}
    return facts

"""`TopologyReader`: reads what a service's placement rules say of each node, and writes domains into requirements."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from ...capabilities.values.errors import ValueRefused
from ...capabilities.values.values import check_key
from ..client.placement_rules import Rules, check_for_workers
from ..errors import BadArgument, NoMatch
from .core.values import CapacitySearch, NodeTopology

if TYPE_CHECKING:
    from ..client.methods.any_client import AnyClient

# Limit of the domains of one rule that a requirement leaves out. A whole requirement lists at most 512 values.
MAX_DOMAINS = 200
# Limit of the nodes that one call of `members` names.
_NODES_PER_CALL = 1000
# The facts that work as labels, each with its field in a node's row.
_ROW_FIELD_BY_LABEL = {"node.name": "name", "node.id": "node_id"}


def check_placement_rules(rules: Rules, count: int) -> None:
    """Raises BadArgument for rules that a supervisor of `count` workers cannot keep."""
    check_for_workers(rules)
    for keyword in filter(rules.get, ("spread", "anti_affinity")):
        try:  # the label goes into a requirement, where any other text would be a syntax error, or a term of its own
            check_key(rules[keyword]["label"], f"options.{keyword}.label")
        except ValueRefused as error:
            raise BadArgument(f"argument {error}", path=error.path) from None
    if rules.get("anti_affinity") and count > MAX_DOMAINS:
        text = f"argument count: anti-affinity is for at most {MAX_DOMAINS} workers, got {count}"
        raise BadArgument(text, hint="spread the workers over that label instead", path="count")
    if any(not isinstance(each["requirement"], str) for each in rules.get("prefer", ())):
        raise BadArgument("argument options.prefer: a supervisor needs each requirement as text", path="options.prefer")


class TopologyReader:
    """The sites of nodes under these rules. Without rules, it asks the agent nothing."""

    def __init__(self, client: AnyClient, rules: Rules) -> None:
        self._client = client
        self.spread_label: str = rules.get("spread", {}).get("label", "")
        self.max_skew: int = rules.get("spread", {}).get("max_skew") or 1
        self.anti_affinity_label: str = rules.get("anti_affinity", {}).get("label", "")
        self.domain_labels: list[str] = sorted({self.spread_label, self.anti_affinity_label} - {""})
        self._preferences: Sequence[Mapping[str, Any]] = rules.get("prefer", ())
        self.has_rules: bool = bool(self.domain_labels or self._preferences)
        self.cached_topology: Mapping[str, NodeTopology] = {}
        """The result of the latest `refresh_cache`."""
        if self.domain_labels:
            from ...capabilities.requirement.format import write_value  # slow to import

            self._write_value = write_value

    def refresh_cache(self, node_ids: Collection[str]) -> Mapping[str, NodeTopology]:
        """Returns the value for `ServiceView.topology`. A restarted agent lists workers before it knows their nodes."""
        self.cached_topology = {
            node: site for node, site in self.cached_topology.items() if node in node_ids
        } | self.fetch_topology(node_ids)
        return self.cached_topology

    def fetch_topology(self, node_ids: Collection[str]) -> dict[str, NodeTopology]:
        """Returns the sites of those nodes that the agent knows, and that have the rules' labels."""
        if not (self.has_rules and node_ids):
            return {}
        points = Counter[str]()
        for preference in self._preferences:
            for row in self._fetch_member_rows(node_ids, requirement=preference["requirement"], labels=False):
                points[row["node_id"]] += preference.get("weight") or 1
        if not self.domain_labels:
            return {node: NodeTopology(preference_score=points[node]) for node in node_ids}
        sites: dict[str, NodeTopology] = {}
        for row in self._fetch_member_rows(node_ids, labels=self.domain_labels):
            values: dict[str, Any] = {fact: row[field] for fact, field in _ROW_FIELD_BY_LABEL.items()}
            values |= row.get("labels") or {}
            if all(label in values for label in self.domain_labels):
                domains = {label: self._write_value(label, values[label]) for label in self.domain_labels}
                sites[row["node_id"]] = NodeTopology(
                    spread_domain=domains.get(self.spread_label, ""),
                    anti_affinity_domain=domains.get(self.anti_affinity_label, ""),
                    preference_score=points[row["node_id"]],
                )
        return sites

    def _fetch_member_rows(self, node_ids: Collection[str], **asked: object) -> list[dict[str, Any]]:
        if len(node_ids) <= _NODES_PER_CALL:
            with contextlib.suppress(NoMatch):  # one unknown node fails the whole call
                return self._client.call("members", {"nodes": list(node_ids), **asked})["nodes"]
        return [row for row in self._client.call("members", asked)["nodes"] if row["node_id"] in node_ids]

    def requirement_terms(self, search: CapacitySearch) -> list[str]:
        """Returns the terms for the search's domains. Unlike options, they reach any `start` and any older node."""
        terms = [f"has({label})" for label in self.domain_labels if label not in _ROW_FIELD_BY_LABEL]
        for label, domains in (
            (self.anti_affinity_label, search.taken_domains),
            (self.spread_label, search.crowded_domains),
        ):
            if domains:
                terms.append(f"{label} not in ({', '.join(sorted(domains)[:MAX_DOMAINS])})")
        return terms

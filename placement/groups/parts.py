"""`Part`: one node's share of a request. A list of parts is a layout, or the free capacity (`room`) for one."""

from __future__ import annotations

from typing import NamedTuple

from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.requirement.terms import MaxInt, Not
from ..models.ways import Way
from ..nodes.domains import IDENTITIES, Value, typed_value
from ..nodes.inventory import inventory_of
from ..nodes.node_record import NodeRecord
from ..nodes.stocks import can_take_minor_card
from ..resources.binding import TOTAL_VRAM, Binding, binding_of
from ..resources.demand import Demand
from ..rules.situation import Situation


class Domains(NamedTuple):
    """A node's values of the labels that the rules compare. A field is empty if its rule is not set."""

    same: tuple[tuple[str, Value], ...] = ()
    apart: Value | None = None
    spread: Value | None = None
    placed: int = 0
    """The number of `Spread.placed` nodes with this node's value of the spread label."""


_NO_DOMAINS = Domains()


def domains_of(node: NodeRecord, asked: Situation) -> Domains:
    if not asked.labels_needed:
        return _NO_DOMAINS
    options = asked.options
    same = tuple([(label, typed_value(node, label)) for label in options.same])
    apart = options.anti_affinity and typed_value(node, options.anti_affinity.label)
    spread = options.spread and typed_value(node, options.spread.label)
    return Domains(same, apart, spread, asked.placed_values.count(spread))


class Fallback(NamedTuple):
    """A requirement that replaces the task's, and its position in `Options.fallbacks`."""

    position: int
    requirement: PlacementRequirement | None


class Part(NamedTuple):
    """The copies of a demand that one node is asked for. `way`: how a model runs with that demand.

    `spares_minor`: the view shows enough other cards, so the node must rather refuse than give a minor one.
    `preference`: the node's points from the option `prefer`.
    """

    node: NodeRecord
    demand: Demand
    copies: int = 1
    way: Way | None = None
    spares_minor: bool = False
    preference: int = 0
    domains: Domains = _NO_DOMAINS
    fallback: Fallback | None = None

    @property
    def may_get_minor(self) -> bool:
        return not self.spares_minor and can_take_minor_card(self.node, self.demand)

    @property
    def gets_graphics(self) -> bool:
        return bool(self.demand.gpu_count) and self.node.has_only_graphics

    def sparing_minor(self) -> Part:
        return self._replace(spares_minor=True) if self.may_get_minor else self

    def binding(self, requirement: PlacementRequirement | None) -> Binding | None:
        """Returns the terms by which the node will choose its cards, for a task with this requirement."""
        have = self.node.capabilities
        if have is not None and len(have.devices) > 1:
            return binding_of(self.narrowed(requirement), have)
        # Narrowing takes longer than the fit itself, and excludes no card if all are equal.
        return binding_of(requirement if self.fallback is None else self.fallback.requirement, have)

    def narrowed(self, requirement: PlacementRequirement | None) -> PlacementRequirement | None:
        """Returns the requirement for the node to check. As terms, `same` and `spares_minor` bind older agents too."""
        if self.fallback is not None:
            requirement = self.fallback.requirement
        for label, (_, value) in self.domains.same:
            # A term on an identity would name the node, and a term on the total would ask for all its cards.
            if value is not None and label not in IDENTITIES and label != TOTAL_VRAM:
                requirement = (requirement or PlacementRequirement()).equals(label, value)
        have = self.node.capabilities
        if not self.spares_minor or not (minor := inventory_of(have).minor_cards):
            return requirement
        # The node's largest card satisfies this, and `binding` checks each card. It does not tie a claim to a model.
        larger = PlacementRequirement([Not(MaxInt("gpu_vram_max_mb", max(card.vram_mb or 0 for card in minor)))])
        if not larger.satisfied_by(have):  # an operator has set that label
            return requirement
        return larger if requirement is None else requirement.with_terms(*larger.constraints)

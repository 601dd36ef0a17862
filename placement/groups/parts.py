"""`Part`: one node's share of a request. A list of parts is a layout, or the free capacity (`room`) for one."""

from __future__ import annotations

from typing import NamedTuple

from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.requirement.terms import MaxInt, Not
from ..models.ways import Way
from ..nodes.inventory import inventory_of
from ..nodes.node_record import NodeRecord
from ..nodes.stocks import can_take_minor_card
from ..resources.demand import Demand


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

    @property
    def may_get_minor(self) -> bool:
        return not self.spares_minor and can_take_minor_card(self.node, self.demand)

    @property
    def gets_graphics(self) -> bool:
        return bool(self.demand.gpu_count) and self.node.has_only_graphics

    def sparing_minor(self) -> Part:
        return self._replace(spares_minor=True) if self.may_get_minor else self

    def narrowed(self, requirement: PlacementRequirement | None) -> PlacementRequirement | None:
        """Returns the requirement to send to the node. As a term, `spares_minor` binds older agents too."""
        have = self.node.capabilities
        if not self.spares_minor or not (minor := inventory_of(have).minor_cards):
            return requirement
        # The node's largest card satisfies this, and `binding` checks each card. It does not tie a claim to a model.
        larger = PlacementRequirement([Not(MaxInt("gpu_vram_max_mb", max(card.vram_mb or 0 for card in minor)))])
        if not larger.satisfied_by(have):  # an operator has set that label
            return requirement
        return larger if requirement is None else requirement.with_terms(*larger.constraints)

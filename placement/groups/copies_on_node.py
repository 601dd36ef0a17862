"""`Part`: a node and a number of equal claims (`copies`).

A list of parts says either how many claims go on each node (a layout), or how many would fit on each node.
"""

from __future__ import annotations

from typing import NamedTuple

from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.requirement.terms import MaxInt, Not
from ..models.ways import Way
from ..nodes.domains import IDENTITIES, Value, typed_value
from ..nodes.inventory import inventory_of
from ..nodes.node_record import NodeRecord
from ..nodes.node_stock import can_take_minor_card
from ..resources.binding import TOTAL_VRAM, Binding, binding_of
from ..resources.demand import Demand
from ..rules.situation import Situation


class Domains(NamedTuple):
    """The values that one node has for the labels in the placement options `same`, `anti_affinity` and `spread`.

    `apart` is the value for `anti_affinity`. A field is empty or None if its option is not set.
    """

    same: tuple[tuple[str, Value], ...] = ()
    apart: Value | None = None
    spread: Value | None = None
    placed: int = 0
    """How many earlier placements (`Spread.placed`) share this node's value of the spread label, such as its rack."""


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
    """A fallback requirement that is used instead of the task's own, and its index in `Options.fallbacks`."""

    position: int
    requirement: PlacementRequirement | None


class Part(NamedTuple):
    """A request to one node for several equal claims. `copies` is their number, and each is for `demand`.

    `way`: how the node would run the task's model, if the task has a model.
    `spares_minor`: if True, the node must not grant a GPU that is much smaller than its others, because the cluster has
    enough other GPUs.
    `preference`: the points that the node gets from the placement option `prefer`.
    `prefers_lasting_node`: True if the node is transient, and the work would leave it (see `rules/transient_nodes`).
    """

    node: NodeRecord
    demand: Demand
    copies: int = 1
    way: Way | None = None
    spares_minor: bool = False
    preference: int = 0
    domains: Domains = _NO_DOMAINS
    fallback: Fallback | None = None
    prefers_lasting_node: bool = False

    @property
    def may_get_minor(self) -> bool:
        return not self.spares_minor and can_take_minor_card(self.node, self.demand)

    @property
    def gets_graphics(self) -> bool:
        return bool(self.demand.gpu_count) and self.node.has_only_graphics

    def sparing_minor(self) -> Part:
        return self._replace(spares_minor=True) if self.may_get_minor else self

    def binding(self, requirement: PlacementRequirement | None) -> Binding | None:
        """Returns the constraints that decide which of the node's GPUs a task with this requirement may get."""
        have = self.node.capabilities
        if have is not None and len(have.devices) > 1:
            return binding_of(self.narrowed(requirement), have)
        # With only one kind of device, the extra terms from `narrowed` cannot exclude any GPU. Skip that call, because
        # it takes longer than checking whether the request fits.
        return binding_of(requirement if self.fallback is None else self.fallback.requirement, have)

    def narrowed(self, requirement: PlacementRequirement | None) -> PlacementRequirement | None:
        """Returns the requirement to send to the node, with extra terms that restrict which GPUs the node may grant.

        The terms enforce the option `same` (all claims of a group get equal label values) and `spares_minor` (the node
        must not grant a GPU that is much smaller than its others). They are ordinary requirement terms, so that agents
        of older releases enforce them too.
        """
        if self.fallback is not None:
            requirement = self.fallback.requirement
        for label, (_, value) in self.domains.same:
            # Add no term for two kinds of labels. A term on a label that identifies the node would count as asking for
            # the node by name. A term on the total GPU memory would count as asking for all the node's GPUs.
            if value is not None and label not in IDENTITIES and label != TOTAL_VRAM:
                requirement = (requirement or PlacementRequirement()).equals(label, value)
        have = self.node.capabilities
        if not self.spares_minor or not (minor := inventory_of(have).minor_cards):
            return requirement
        # Exclude the node's much smaller GPUs (`minor`) by requiring more memory than any of them has. The node as a
        # whole still satisfies this term, because its label gives the memory of its largest GPU. When GPUs are chosen,
        # however, each is tested separately. Requiring a GPU name instead would allow only one GPU model.
        larger = PlacementRequirement([Not(MaxInt("gpu_vram_max_mb", max(card.vram_mb or 0 for card in minor)))])
        # The node fails the new term if an operator has overridden its label `gpu_vram_max_mb`. Leave the term out in
        # that case, because it would exclude the whole node.
        if not larger.satisfied_by(have):
            return requirement
        return larger if requirement is None else requirement.with_terms(*larger.constraints)

"""`Part`: the copies of a request on one node. A list of parts describes a layout, or the available capacity."""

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
    """A node's values of the labels named by the options `same`, `anti_affinity` and `spread`; empty if not set."""

    same: tuple[tuple[str, Value], ...] = ()
    apart: Value | None = None
    spread: Value | None = None
    placed: int = 0
    """How many of the already placed nodes (`Spread.placed`) have the same value of the spread label as this node."""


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
    """The copies of a demand that one node is asked for. `way` is the model's run mode, if the task has a model.

    `spares_minor`: the node must refuse rather than grant one of its minor (much smaller) cards, because the cluster
    has enough other cards.
    `preference`: the points that the node gets from the option `prefer`.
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
        """Returns the constraints that decide which of the node's GPUs a task with this requirement may get."""
        have = self.node.capabilities
        if have is not None and len(have.devices) > 1:
            return binding_of(self.narrowed(requirement), have)
        # Skip `narrowed` if the node has only one kind of device: it would exclude no card, and it is slower than the
        # fit itself.
        return binding_of(requirement if self.fallback is None else self.fallback.requirement, have)

    def narrowed(self, requirement: PlacementRequirement | None) -> PlacementRequirement | None:
        """Returns the requirement to send to the node, with extra terms that enforce `same` and `spares_minor`.

        They are sent as ordinary terms so that agents of older releases enforce them too.
        """
        if self.fallback is not None:
            requirement = self.fallback.requirement
        for label, (_, value) in self.domains.same:
            # Skip two kinds of labels. A term on a node's identity would count as asking for the node by name, and a
            # term on total GPU memory would ask for all the node's cards.
            if value is not None and label not in IDENTITIES and label != TOTAL_VRAM:
                requirement = (requirement or PlacementRequirement()).equals(label, value)
        have = self.node.capabilities
        if not self.spares_minor or not (minor := inventory_of(have).minor_cards):
            return requirement
        # Require more GPU memory than any minor card has. The node as a whole passes through its largest card, and
        # `binding` then tests each card. Unlike a term on the GPU's name, this does not restrict the claim to one GPU
        # model.
        larger = PlacementRequirement([Not(MaxInt("gpu_vram_max_mb", max(card.vram_mb or 0 for card in minor)))])
        # An operator has overridden the label `gpu_vram_max_mb`, so the term would exclude the whole node.
        if not larger.satisfied_by(have):
            return requirement
        return larger if requirement is None else requirement.with_terms(*larger.constraints)

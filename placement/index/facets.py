"""Facets: for each label that was ever queried, and for the devices, the sets of nodes that satisfy a term.

`Index` updates them with each record. `find` and `place` ask them which nodes may satisfy a requirement.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import attrs

from ...capabilities.record.record import NodeCapabilities
from ...capabilities.requirement.requirement import PlacementRequirement
from ...capabilities.requirement.terms import AnyOf, Constraint, Devices
from ...capabilities.values.devices import DeviceGroup
from ...capabilities.values.labels import is_node_key
from .bits import regrouped, wide_mask
from .label_facet import Facet, Labelled

# Limit of remembered labels. Programs repeat the same queries. Without the limit, a client that always asks for new
# labels would fill the memory.
_MAX_FACETS = 256
# Limit of requirements with cached answers, so that a client with ever new requirements cannot fill the memory.
_MAX_ANSWERS = 64


@attrs.frozen
class DeviceFacet:
    """The nodes by their list of devices. Clusters have few kinds of machine, so each kind is checked once."""

    kinds: Mapping[tuple[DeviceGroup, ...], int]

    @classmethod
    def of(cls, nodes: Labelled) -> DeviceFacet:
        slots: dict[tuple[DeviceGroup, ...], list[int]] = {}
        size = 0
        for slot, record in nodes:
            size = max(size, slot + 1)
            slots.setdefault(record.devices, []).append(slot)
        return cls({devices: wide_mask(held, size) for devices, held in slots.items()})

    def moved(self, slot: int, old: tuple[DeviceGroup, ...] | None, new: tuple[DeviceGroup, ...] | None) -> DeviceFacet:
        return self if old == new else DeviceFacet(regrouped(self.kinds, slot, old, new))

    def satisfying(self, terms: tuple[Constraint, ...]) -> int:
        """Returns the slots whose devices satisfy all these `Devices` terms together."""
        asked = PlacementRequirement(terms)
        mask = 0
        for devices, slots in self.kinds.items():
            if asked.satisfied_by(NodeCapabilities(devices=devices)):
                mask |= slots
        return mask


class Facets:
    """The inverted indexes (facets) for labels and devices. Each is built at its first query, then kept up to date."""

    __slots__ = ("_answers", "_by_key", "_devices", "_nodes", "confirmed", "everyone")

    def __init__(
        self,
        nodes: Callable[[], Labelled],
        everyone: int,
        by_key: dict[str, Facet] | None = None,
        devices: DeviceFacet | None = None,
        answers: dict[PlacementRequirement, tuple[int, bool]] | None = None,
    ) -> None:
        self._nodes = nodes
        self.everyone: int = everyone
        """The slots of nodes with a record."""
        self._by_key = {} if by_key is None else by_key
        self._devices = devices
        self._answers = {} if answers is None else answers
        """Answers of `satisfying`. They hold until the record of any node changes; new vitals do not matter."""
        self.confirmed: dict[PlacementRequirement, int] = {}
        """The slots whose record the evaluator has accepted, by requirement."""

    def confirm(self, requirement: PlacementRequirement, slots: int) -> None:
        """Caches the bitset of nodes verified to satisfy the requirement. Views with the same records share it."""
        if len(self.confirmed) >= _MAX_ANSWERS:
            self.confirmed.clear()
        self.confirmed[requirement] = slots

    def moved(
        self,
        nodes: Callable[[], Labelled],
        slot: int,
        old: NodeCapabilities | None,
        new: NodeCapabilities | None,
    ) -> Facets:
        """Returns the facets after the record of one node changed. `nodes` returns the records of the new view."""
        if old is new:
            facets = Facets(nodes, self.everyone, self._by_key, self._devices, self._answers)
            facets.confirmed = self.confirmed
            return facets
        bit = 1 << slot
        everyone = self.everyone & ~bit if new is None else self.everyone | bit
        by_key: dict[str, Facet] = {}
        for key, facet in tuple(self._by_key.items()):
            moved = facet.moved(slot, None if old is None else old.get(key), None if new is None else new.get(key))
            if not moved.is_crowded:
                by_key[key] = moved
        devices = None
        if self._devices is not None:
            devices = self._devices.moved(
                slot, None if old is None else old.devices, None if new is None else new.devices
            )
        facets = Facets(nodes, everyone, by_key, devices)
        facets.confirmed = {requirement: slots & ~bit for requirement, slots in tuple(self.confirmed.items())}
        return facets

    def satisfying(self, requirement: PlacementRequirement) -> tuple[int, bool]:
        """Returns the bitset of nodes that may satisfy the requirement, and True if all certainly do.

        False means that each node still has to be checked. Node facts are not in the record, and alternatives that
        combine labels and devices are not resolved here. For a requirement with only node facts the result is -1 (all
        ones), because nodes without a record can match too.
        """
        known = self._answers.get(requirement)
        if known is None:
            if len(self._answers) >= _MAX_ANSWERS:
                self._answers.clear()
            known = self._answers[requirement] = self._satisfying(requirement)
        return known

    def _satisfying(self, requirement: PlacementRequirement) -> tuple[int, bool]:
        if requirement.node_keys and not requirement.label_keys:
            return -1, False
        mask, exact = self.everyone, not requirement.node_keys
        for term in requirement.plain:
            mask &= self._term(term)
        devices = tuple(term for term in requirement.joint if isinstance(term, Devices))
        if len(devices) < len(requirement.joint):
            exact = False
        if devices and mask:
            if self._devices is None:
                self._devices = DeviceFacet.of(self._nodes())
            mask &= self._devices.satisfying(devices)
        return mask, exact

    def _term(self, term: Constraint) -> int:
        if isinstance(term, Devices) or is_node_key(term.key):
            return self.everyone
        if not isinstance(term, AnyOf):
            return self._facet(term.key).satisfying(term, self.everyone)
        mask = 0
        for alternative in term.alternatives:
            held = self.everyone
            for inside in alternative:
                held &= self._term(inside)
            mask |= held
        return mask

    def _facet(self, key: str) -> Facet:
        facet = self._by_key.get(key)
        if facet is None:
            facet = Facet.of(key, self._nodes())
            if len(self._by_key) < _MAX_FACETS:
                self._by_key[key] = facet
        return facet

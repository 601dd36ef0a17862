"""Translates the features of a Slurm `--constraint` into a requirement on the labels and GPUs of a cluster. No I/O."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence

from ..record.record import NodeCapabilities
from ..values.devices import DeviceGroup, model_matches_name, nvidia_family
from .requirement import PlacementRequirement
from .terms import AnyOf, Constraint, Devices, IsTrue, MinInt, OneOf

# One meaning of a feature: a term on the node's labels, or a set of GPU models.
type _Meaning = Constraint | frozenset[str]

_CPU_FEATURE_PREFIX = "cpu_feature_"
# Maximum number of readings of one alternative that are tried. Each feature with two meanings doubles their number.
_MAX_READINGS = 64


def requirement_for_features(
    feature_sets: Sequence[frozenset[str]], nodes: Sequence[NodeCapabilities], *, picks_one_set: bool
) -> PlacementRequirement | None:
    """Returns a requirement for a node that has all features of one of the sets, or None if `nodes` has no such node.

    With `picks_one_set`, only the set that the most nodes have counts.
    """
    meanings = {feature: _meanings(feature, nodes) for feature in frozenset[str]().union(*feature_sets)}
    choices = [
        [
            terms
            for terms in _readings([meanings[feature] for feature in sorted(features)])
            if _count_satisfying(nodes, [terms])
        ]
        for features in feature_sets
    ]
    if picks_one_set:
        choices = [max(choices, key=lambda readings: _count_satisfying(nodes, readings))]
    alternatives = list(dict.fromkeys(itertools.chain.from_iterable(choices)))
    if not alternatives:
        return None
    return PlacementRequirement(alternatives[0] if len(alternatives) == 1 else [AnyOf(alternatives)])


def models_of_gpu_type(groups: Iterable[DeviceGroup], gpu_type: str) -> frozenset[str]:
    """Returns the GPU models that a type of Slurm means: a model such as `a100`, or a family such as `volta`."""

    def is_of_family(gpu: DeviceGroup) -> bool:
        if gpu.vendor != "nvidia" or gpu.mig:
            return False
        family = nvidia_family(gpu.compute or 0)
        return gpu_type.lower() in {"nvidia", family, *family.split("-")} - {"undefined"}

    return frozenset(
        gpu.model
        for gpu in groups
        if gpu.kind == "gpu" and gpu.model and (model_matches_name(gpu.model, gpu_type) or is_of_family(gpu))
    )


def _meanings(feature: str, nodes: Sequence[NodeCapabilities]) -> list[_Meaning]:
    """Returns what a feature can stand for here: a true label, a CPU's instruction set, any GPU, or a GPU type."""
    keys = {feature, _CPU_FEATURE_PREFIX + feature.lower()}
    meanings: list[_Meaning] = [IsTrue(key) for key in sorted(keys) if any(key in node.labels for node in nodes)]
    if feature.lower() == "gpu":
        return [*meanings, MinInt("gpu_count", 1)]
    if matching := models_of_gpu_type((group for node in nodes for group in node.devices), feature):
        meanings.append(matching)
    return meanings


def _readings(meanings: Sequence[Sequence[_Meaning]]) -> Iterator[tuple[Constraint, ...]]:
    """Yields the terms for each way to choose one meaning of every feature.

    GPU types, as in `a100&80gb`, describe one GPU. A device term for each would ask for several.
    """
    for chosen in itertools.islice(itertools.product(*meanings), _MAX_READINGS):
        terms = tuple(meaning for meaning in chosen if not isinstance(meaning, frozenset))
        model_sets = [meaning for meaning in chosen if isinstance(meaning, frozenset)]
        if not model_sets:
            yield terms
        elif models := model_sets[0].intersection(*model_sets):
            yield (*terms, Devices("gpu", where=[OneOf("model", sorted(models))]))


def _count_satisfying(nodes: Sequence[NodeCapabilities], alternatives: Sequence[tuple[Constraint, ...]]) -> int:
    requirements = [PlacementRequirement(terms) for terms in alternatives]
    return sum(any(each.satisfied_by(node) for each in requirements) for node in nodes)

"""The rules for Apple's on-device model and for TurboQuant. Both apply only where an operator has set their labels.

Apple's model (`apple_fm`, `apple_fm_verified`) answers only on the machine of its caller. TurboQuant (`turboquant`,
`turboquant_verified`, `turboquant_backends`) compresses the KV cache of long contexts to about a sixth.

The filter, the scores, the rank keys, the index and the explanations each call the functions here, and know no more.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import attrs

from ..models.load import Load
from ..nodes.facts import HardwareKind, NodeFacts
from ..request.policy import ScorePolicy
from ..request.task import APPLE_TOOL, LLAMA_CPP, LLAMA_SERVER, MLX, Task

_SHARE = 6
# With TurboQuant, a task's minimum of free memory is still at least this many MiB.
_FLOOR_MB = 1024
# Each row: minimum context tokens, points for verified TurboQuant, points for unverified TurboQuant.
TURBOQUANT_POINTS = ((1_000_000, 25, 10), (256_000, 20, 8), (0, 15, 5))
# More points for verified TurboQuant on unified memory.
UNIFIED_POINTS = 2


class ExclusionTexts(NamedTuple):
    """The words for one `ReasonKind`: as a reason against a node, and as a condition that could be dropped."""

    text: str
    condition: str


APPLE_EXCLUSION_TEXTS = {
    "apple_fm_not_local": ExclusionTexts(
        "Apple's on-device model can only be used on the local node", "the need for Apple's on-device model"
    ),
    "apple_fm_not_ready": ExclusionTexts(
        "Apple's on-device model is not ready", "the need for a ready on-device model"
    ),
}


def apple_model_exclusion(node: NodeFacts, task: Task) -> str:
    """Returns the `ReasonKind` for which the node cannot run a task for Apple's model, or ""."""
    if not task.is_apple:
        return ""
    if not node.is_local:
        return "apple_fm_not_local"
    return "" if node.apple_ready else "apple_fm_not_ready"


def _apple_backend_rating(node: NodeFacts) -> int:
    """Rates the node for the preferred backend `apple-foundation-models`, above any other backend."""
    return 4 if node.is_local and node.apple_ready else 0


def uses_turboquant(node: NodeFacts, task: Task) -> bool:
    return task.prefers_turboquant and node.turboquant_verified


def min_memory_with_turboquant(floor_mb: int) -> int:
    """Returns the MiB that are needed with verified TurboQuant instead of `floor_mb`, and never more."""
    return min(floor_mb, max(_FLOOR_MB, -(-floor_mb // _SHARE)))


def with_compressed_cache(node: NodeFacts, task: Task, load: Load) -> Load:
    """Returns the work as it would run on this node: with a smaller cache if the node compresses it."""
    if load.need is None or not uses_turboquant(node, task):
        return load
    return attrs.evolve(load, need=load.need._replace(cache_mb=-(-load.need.cache_mb // _SHARE)))


def turboquant_points(hardware_kind: HardwareKind, task: Task, policy: ScorePolicy) -> int:
    """Returns the points for TurboQuant. Unverified support gets fewer, except with `ScorePolicy.documented`."""
    support = hardware_kind.turboquant
    if not task.prefers_turboquant or support is None or not support.supported:
        return 0
    full = support.verified or not policy.weighted_turboquant
    return next(
        (most if full else lesser) for tokens, most, lesser in TURBOQUANT_POINTS if task.context_tokens >= tokens
    )


def unified_memory_bonus(hardware_kind: HardwareKind, policy: ScorePolicy) -> int:
    support = hardware_kind.turboquant
    verified = support is not None and support.supported and support.verified
    return UNIFIED_POINTS if policy.verified_unified_bonus and verified else 0


def turboquant_rating(node: NodeFacts) -> int:
    """Returns 2 for verified TurboQuant, 1 for announced, otherwise 0."""
    return node.turboquant_verified + node.turboquant_supported


def _lists_turboquant_backend(node: NodeFacts, backend: str) -> bool:
    """Returns True if the node's TurboQuant list names the backend, even where TurboQuant is not supported."""
    return node.turboquant is not None and any(name.lower() == backend for name in node.turboquant.backends)


def _llama_cpp_backend_rating(node: NodeFacts) -> int:
    served, listed = node.has_tool(LLAMA_SERVER), _lists_turboquant_backend(node, LLAMA_CPP)
    return 2 + listed if served else int(listed)


def _mlx_backend_rating(node: NodeFacts) -> int:
    listed, unified = _lists_turboquant_backend(node, MLX), node.unified_memory
    return 2 + unified if listed else int(unified)


_RATINGS = {APPLE_TOOL: _apple_backend_rating, LLAMA_CPP: _llama_cpp_backend_rating, MLX: _mlx_backend_rating}


def backend_rating(node: NodeFacts, task: Task) -> int:
    """Rates the node's support for each backend that the task prefers from 0 to 4, and returns the highest rating."""
    return max((_RATINGS[backend](node) for backend in task.lower_backends if backend in _RATINGS), default=0)


def apple_explanation_lines(node: NodeFacts, task: Task) -> Iterator[tuple[str, str]]:
    """Yields the kind and the text of what an explanation says about the chosen node."""
    if node.is_local and task.is_apple:
        yield "apple_fm_local", "Apple's on-device model on the local node runs the task"


def turboquant_explanation_lines(node: NodeFacts, task: Task) -> Iterator[tuple[str, str]]:
    if task.prefers_turboquant and node.turboquant is not None and node.turboquant_supported:
        proof = "verified" if node.turboquant_verified else "detected"
        yield "turboquant_backend", f"TurboQuant {proof} for {', '.join(node.turboquant.backends) or 'no backend'}"


def turboquant_hints(task: Task) -> Iterator[tuple[str, str]]:
    if task.model is None and (task.prefers_turboquant or task.context_tokens > 0):
        yield "hint_turboquant", "with verified TurboQuant, a long context needs only a sixth of the memory"

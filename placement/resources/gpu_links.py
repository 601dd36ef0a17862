"""Chooses the best cards of a node: idle ones first, then the best-linked set, then the one that leaves others whole.

A node's links are a text with one character for each two GPUs (0-1, 0-2, 1-2, 0-3 ...), whose code less 48 is their
score: up to 5 by their way over PCIe, and 6 for each NVLink. It is empty if all pairs are alike, as behind an NVSwitch.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence
from itertools import accumulate, compress

from .stock import GpuPool

NVLINK_SCORE = 6
# Limit of the numbers of linked GPUs, so that the text stays below 500 bytes.
MAX_LINKED_GPUS = 32
_ZERO, _HIGHEST = ord("0"), ord("~")
# Limit of cached choices. A cluster has few kinds of machines, and each has a few hundred states.
_MAX_CACHED = 4096
# Weights in the value of a set. Each outweighs any sum of the next: a job's use, links, a desktop's use, lost links.
_USED, _LINK, _TOUCHED = 1 << 42, 1 << 24, 1 << 17
# Limit of the steps of one search, which then gives the best set so far. It keeps a forged section cheap.
_MAX_STEPS = 400


def encode_link_scores(scores: Mapping[tuple[int, int], int]) -> str:
    """Returns the text for these scores, by the higher and the lower number of each pair."""
    scores = {pair: score for pair, score in scores.items() if pair[0] < MAX_LINKED_GPUS}
    if len(set(scores.values())) < 2:
        return ""
    pairs = ((high, low) for high in range(max(scores)[0] + 1) for low in range(high))
    return "".join(chr(min(_ZERO + scores.get(pair, 0), _HIGHEST)) for pair in pairs)


def link_score(links: str, gpu_number: int, other_number: int) -> int:
    high, low = max(gpu_number, other_number), min(gpu_number, other_number)
    at = high * (high - 1) // 2 + low
    return ord(links[at]) - _ZERO if high != low and at < len(links) else 0


def choose_best_gpus(gpus: Sequence[GpuPool], count: int) -> list[GpuPool]:
    """Returns the best `count` of these free GPUs. Among equals, earlier ones win."""
    links = gpus[0].links
    if not links or len(gpus) > MAX_LINKED_GPUS:
        return sorted(gpus, key=lambda gpu: gpu.unclaimed_use_rank)[:count]
    return [
        gpus[at]
        for at in _search_best_linked_set(links, tuple([(gpu.number, gpu.unclaimed_use_rank) for gpu in gpus]), count)
    ]


@functools.lru_cache(_MAX_CACHED)
def _search_best_linked_set(links: str, gpus: tuple[tuple[int, tuple[int, int]], ...], count: int) -> tuple[int, ...]:
    """Returns the places of the best set, by branch and bound. Trying all sets would take 12 870 steps for 8 of 16."""
    table = _link_score_matrix(links)
    numbers = [min(number, MAX_LINKED_GPUS) for number, _ in gpus]
    rows = [[table[one][other] for other in numbers] for one in numbers]
    idle = [not used for _, (used, _) in gpus]
    # What a GPU costs by itself: somebody's use of it, and the links that the idle GPUs lose with it.
    alone = [
        -_USED * used - _TOUCHED * touched - sum(compress(row, idle))
        for row, (_, (used, touched)) in zip(rows, gpus, strict=True)
    ]
    # The most that a GPU can gain from so many further members. Each end of a link counts half of it.
    hopes = [[0, *accumulate(sorted(row, reverse=True)[: count - 1])] for row in rows]
    best: tuple[float, tuple[int, ...]] = -math.inf, ()
    steps = _MAX_STEPS

    def grow(members: tuple[int, ...], value: int, gains: list[int], rest: list[int]) -> None:
        nonlocal best, steps
        steps -= 1
        missing = count - len(members)
        ranked = sorted([(-gains[at] - _LINK // 2 * hopes[at][missing - 1], at) for at in rest])
        bounds, rest = [-bound for bound, _ in ranked], [at for _, at in ranked]
        for place, at in enumerate(rest[: len(rest) - missing + 1]):
            if steps < 0 or value + sum(bounds[place : place + missing]) <= best[0]:
                return
            if missing == 1:
                best = value + gains[at], (*members, at)
            else:
                more = [gain + _LINK * link for gain, link in zip(gains, rows[at], strict=True)]
                grow((*members, at), value + gains[at], more, rest[place + 1 :])

    grow((), 0, alone, list(range(len(gpus))))
    return best[1]


@functools.lru_cache(64)
def _link_score_matrix(links: str) -> list[list[int]]:
    return [
        [link_score(links, one, other) for other in range(MAX_LINKED_GPUS + 1)] for one in range(MAX_LINKED_GPUS + 1)
    ]

"""Chooses the best cards of a node: idle ones first, then the best-linked set, then the one that leaves others whole.

A node's links are a text with one character for each two GPUs (0-1, 0-2, 1-2, 0-3 ...), whose code less 48 is their
score: up to 5 by their way over PCIe, and 6 for each NVLink. It is empty if all pairs are alike, as behind an NVSwitch.

Used by `fit`, and by `wording` for the reason.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence

from .stock import GpuPool

NVLINK = 6
# Limit of the numbers of linked GPUs, so that the text stays below 500 bytes.
MAX_LINKED = 32
_ZERO, _HIGHEST = ord("0"), ord("~")
# Limit of cached choices. A cluster has few kinds of machines, and each has a few hundred states.
_MAX_CACHED = 4096


def links_text(scores: Mapping[tuple[int, int], int]) -> str:
    """Returns the text for these scores, by the higher and the lower number of each pair."""
    scores = {pair: score for pair, score in scores.items() if pair[0] < MAX_LINKED}
    if len(set(scores.values())) < 2:
        return ""
    pairs = ((high, low) for high in range(max(scores)[0] + 1) for low in range(high))
    return "".join(chr(min(_ZERO + scores.get(pair, 0), _HIGHEST)) for pair in pairs)


def score(links: str, one: int, other: int) -> int:
    high, low = max(one, other), min(one, other)
    at = high * (high - 1) // 2 + low
    return ord(links[at]) - _ZERO if high != low and at < len(links) else 0


def best_of(gpus: Sequence[GpuPool], count: int) -> list[GpuPool]:
    """Returns the best `count` of these free GPUs. Among equals, earlier ones win."""
    links = gpus[0].links
    if not links or len(gpus) > MAX_LINKED:
        return sorted(gpus, key=lambda gpu: gpu.use)[:count]
    return [gpus[at] for at in _best(links, tuple([(gpu.number, gpu.use) for gpu in gpus]), count)]


@functools.lru_cache(_MAX_CACHED)
def _best(links: str, gpus: tuple[tuple[int, tuple[int, int]], ...], count: int) -> tuple[int, ...]:
    """Grows a set from each GPU by its best neighbour, and returns the places of the best of these sets.

    Trying all sets would take 12 870 steps for 8 of 16. Links form groups within groups, for which this is as good.
    """
    table, places = _table(links), range(len(gpus))
    rows = [[table[min(one, MAX_LINKED)][min(other, MAX_LINKED)] for other, _ in gpus] for one, _ in gpus]
    heavy, light = zip(*(use for _, use in gpus), strict=True)
    # What the idle GPUs lose with each one. Within a set, the links among its members are the same for equal sets.
    ties = [sum([link for link, used in zip(row, heavy, strict=True) if not used]) for row in rows]
    order = sorted(places, key=lambda at: (light[at], ties[at]))

    def grown(first: int) -> tuple[int, int, int, int, tuple[int, ...]]:
        members, gains, inner = [first], rows[first], 0
        rest = [at for at in order if at != first]
        while len(members) < count:
            best = min([(heavy[at], -gains[at], place) for place, at in enumerate(rest)])
            members.append(added := rest.pop(best[2]))
            inner += best[1]
            gains = [gain + link for gain, link in zip(gains, rows[added], strict=True)]
        used, touched, lost = (sum([each[at] for at in members]) for each in (heavy, light, ties))
        return used, inner, touched, lost, tuple(sorted(members))

    return min(map(grown, places))[-1]


@functools.lru_cache(64)
def _table(links: str) -> list[list[int]]:
    return [[score(links, one, other) for other in range(MAX_LINKED + 1)] for one in range(MAX_LINKED + 1)]

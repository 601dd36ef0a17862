"""Reads how well each two NVIDIA cards are linked, as a score: 0 to 5 by their way over PCIe, and 6 for each NVLink.

That takes hundreds of calls on a large machine, so `gpu_check` asks only when it meets a new card.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import combinations

from ..access.findings import DetectedGpu
from .nvml_optional_calls import NvmlCaller
from .nvml_results import pci_address_of

_NVLINK = 6
_MAX_LINKS = 36
_P2P_NVLINK, _P2P_OK = 2, 0
# nvmlGpuTopologyLevel_t: one board, one switch, several switches, one host bridge, one NUMA node. 50 is farther.
_PCIE = {0: 5, 10: 4, 20: 3, 30: 2, 40: 1}


def read_link_scores(ask: NvmlCaller, cards: Sequence[tuple[DetectedGpu, object]]) -> dict[str, dict[str, int]]:
    """Returns the score for each two of these cards, by their identities."""
    ends = {gpu.identity: _count_nvlinks_by_peer(ask, handle) for gpu, handle in cards}
    scores: dict[str, dict[str, int]] = {gpu.identity: {} for gpu, _ in cards}
    for (one, first), (other, second) in combinations(cards, 2):
        links = ends[one.identity][other.address] if other.address else 0
        # Behind an NVSwitch, no link ends at a card.
        if not links and ask("nvmlDeviceGetP2PStatus", first, second, _P2P_NVLINK) == _P2P_OK:
            links = 1
        level = None if links else ask("nvmlDeviceGetTopologyCommonAncestor", first, second)
        score = _NVLINK * links + (_PCIE.get(level, 0) if type(level) is int else 0)
        scores[one.identity][other.identity] = scores[other.identity][one.identity] = score
    return scores


def _count_nvlinks_by_peer(ask: NvmlCaller, card: object) -> Counter[str | None]:
    """Counts the active NVLinks of a card by the PCI address at their other end."""
    active = (link for link in range(_MAX_LINKS) if ask("nvmlDeviceGetNvLinkState", card, link) == 1)
    return Counter(pci_address_of(ask("nvmlDeviceGetNvLinkRemotePciInfo", card, link)) for link in active)

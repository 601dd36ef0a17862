"""Scores the link between each pair of NVIDIA GPUs: 6 for each NVLink, or else 0 to 5 for their closeness on PCIe.

Scoring takes hundreds of NVML calls on a large machine, so `gpu_check` requests it only when a new GPU appears.
"""

from collections import Counter
from collections.abc import Sequence
from itertools import combinations

from ..access.findings import DetectedGpu
from .nvml_optional_calls import NvmlCaller
from .nvml_results import pci_address_of

_SCORE_PER_NVLINK = 6
_MAX_LINKS = 36
_P2P_NVLINK, _P2P_OK = 2, 0
# Maps the closest PCIe ancestor of two GPUs (`nvmlGpuTopologyLevel_t`) to a link score. The levels are: same board, one
# switch, several switches, same host bridge, same NUMA node. More distant GPUs score 0.
_PCIE_SCORES = {0: 5, 10: 4, 20: 3, 30: 2, 40: 1}


def read_link_scores(call_nvml: NvmlCaller, gpus: Sequence[tuple[DetectedGpu, object]]) -> dict[str, dict[str, int]]:
    """Returns a score for the link between each pair of GPUs, keyed by their identities. A faster link scores higher.

    Each GPU is given with its NVML handle.
    """
    nvlinks_by_peer = {gpu.identity: _count_nvlinks_by_peer(call_nvml, handle) for gpu, handle in gpus}
    scores: dict[str, dict[str, int]] = {gpu.identity: {} for gpu, _ in gpus}
    for (gpu, handle), (peer, peer_handle) in combinations(gpus, 2):
        nvlinks = nvlinks_by_peer[gpu.identity][peer.address] if peer.address else 0
        # GPUs behind an NVSwitch have no direct NVLink to each other, so ask whether NVLink peer-to-peer access works.
        if not nvlinks and call_nvml("nvmlDeviceGetP2PStatus", handle, peer_handle, _P2P_NVLINK) == _P2P_OK:
            nvlinks = 1
        if nvlinks:
            score = _SCORE_PER_NVLINK * nvlinks
        else:
            pcie_level = call_nvml("nvmlDeviceGetTopologyCommonAncestor", handle, peer_handle)
            score = _PCIE_SCORES.get(pcie_level, 0) if type(pcie_level) is int else 0
        scores[gpu.identity][peer.identity] = score
        scores[peer.identity][gpu.identity] = score
    return scores


def _count_nvlinks_by_peer(call_nvml: NvmlCaller, handle: object) -> Counter[str | None]:
    """Counts the active NVLinks of a card by the PCI address at their other end."""
    active = (link for link in range(_MAX_LINKS) if call_nvml("nvmlDeviceGetNvLinkState", handle, link) == 1)
    return Counter(pci_address_of(call_nvml("nvmlDeviceGetNvLinkRemotePciInfo", handle, link)) for link in active)

"""The environment of a program that runs under a claim. `shoal exec`, `Claim.environ` and the actors share it.

A claim comes from another node, so only the variables of `OF_CLAIMS` are taken from it, and never PATH or LD_PRELOAD.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_THREADS = "OMP_NUM_THREADS"
# Repeats the number of threads that a claim has set, so that a job within that job does not take it for the user's.
_CLAIMED_THREADS = "SHOAL_THREADS"
# Apptainer passes a variable with this prefix into its container, also with --cleanenv or --containall.
_FOR_APPTAINER = "APPTAINERENV_"
_SELECTORS = frozenset({
    "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK",
    "GGML_VK_VISIBLE_DEVICES", "DRI_PRIME",
})  # fmt: skip

OF_CLAIMS = _SELECTORS | {"ZE_FLAT_DEVICE_HIERARCHY", "OLLAMA_VULKAN", _THREADS}
"""The variables that the `env` of a claim may set."""
_OF_GPUS = (OF_CLAIMS | {"CUDA_DEVICE_ORDER"}) - {_THREADS}
NOT_INHERITED = _SELECTORS | {"GPU_DEVICE_ORDINAL", "SHOAL_GPU_UUIDS", _CLAIMED_THREADS}
"""An earlier choice of GPUs. Runtimes apply these on top of each other, so one of them could hide the claimed GPU."""
# The default range of `SHOAL_PORT`. It lies below the ports that the kernel gives to outgoing connections.
JOB_PORTS = 20000, 29999


def environment_for(claim: Mapping[str, Any], inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the whole environment for a program on the claim's node: `inherited`, confined to the claimed GPUs.

    The user's own OMP_NUM_THREADS stays. A claim without `env`, such as a refused one, changes nothing.
    """
    if not claim.get("env"):
        return dict(inherited)
    kept = without_claim(inherited)
    return kept | set_by_claim(claim, kept)


def without_claim(inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables without an earlier choice of GPUs, and without what an outer claim has set."""
    kept = {name: value for name, value in inherited.items() if name.removeprefix(_FOR_APPTAINER) not in NOT_INHERITED}
    if kept.get(_THREADS) in ("", inherited.get(_CLAIMED_THREADS)):
        kept.pop(_THREADS, None)
    if inherited.get("GGML_VK_VISIBLE_DEVICES") == "":  # an outer claim has closed Vulkan
        kept.pop("OLLAMA_VULKAN", None)
        kept.pop(f"{_FOR_APPTAINER}OLLAMA_VULKAN", None)
    return kept


def set_by_claim(claim: Mapping[str, Any], kept: Mapping[str, str]) -> dict[str, str]:
    """Returns the variables that a claim adds to the result of `without_claim`."""
    assigned = {name: value for name, value in claim["env"].items() if name in OF_CLAIMS}
    if _THREADS in kept:
        assigned.pop(_THREADS, None)
    elif _THREADS in assigned:
        assigned[_CLAIMED_THREADS] = assigned[_THREADS]
    assigned["SHOAL_GPU_UUIDS"] = ",".join(claim.get("gpu_uuids") or ())
    assigned |= _by_number(claim)
    return assigned | {_FOR_APPTAINER + name: value for name, value in assigned.items() if name in _OF_GPUS}


def _by_number(claim: Mapping[str, Any]) -> dict[str, str]:
    """Selects NVIDIA cards by number where the owner is sure of it. DeepSpeed and vLLM up to 0.23 fail on a uuid.

    The numbers are not in `env`, because release 0.2.0 would pass them on without the order that they count in.
    """
    numbers = ",".join(str(int(number)) for number in claim.get("cuda_numbers") or ())
    return {"CUDA_VISIBLE_DEVICES": numbers, "CUDA_DEVICE_ORDER": "PCI_BUS_ID"} if numbers else {}

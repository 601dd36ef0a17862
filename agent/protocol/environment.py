"""Builds the environment of a program that runs under a claim, so that it sees only the claimed GPUs.

`shoal exec`, `Claim.environ` and the actors all use this module. A claim comes from another node and is not trusted. So
only an allowlist of variables is taken from it, and never PATH or LD_PRELOAD.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

_THREADS_VARIABLE = "OMP_NUM_THREADS"
# The environment variable in which shoal keeps a copy of the OMP_NUM_THREADS value that it set for a job. If that job
# starts another job, shoal compares the two variables. Equal values mean that the user did not set OMP_NUM_THREADS, so
# shoal may replace it.
_CLAIMED_THREADS_VARIABLE = "SHOAL_THREADS"
# Apptainer passes a variable with this prefix into its container, also with --cleanenv or --containall.
_APPTAINER_PREFIX = "APPTAINERENV_"
# The variables by which GPU libraries choose the devices that a program sees.
_GPU_SELECTION_VARIABLES = frozenset({
    "CUDA_VISIBLE_DEVICES", "ROCR_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK",
    "GGML_VK_VISIBLE_DEVICES", "DRI_PRIME",
})  # fmt: skip

SHARE_VARIABLES = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", "TF_FORCE_GPU_ALLOW_GROWTH": "true"}
"""The variables of a share of a GPU. They keep JAX and TensorFlow from taking most of the card at their start."""
# A user who has set one of these has chosen how much JAX takes.
_JAX_FRACTION_VARIABLES = frozenset({"XLA_PYTHON_CLIENT_MEM_FRACTION", "XLA_CLIENT_MEM_FRACTION"})
# The environment variable that names those `SHARE_VARIABLES` which shoal has set, and not the user.
_SHARE_MARK_VARIABLE = "SHOAL_SHARE_VARIABLES"

ALLOWED_CLAIM_VARIABLES = _GPU_SELECTION_VARIABLES | {"ZE_FLAT_DEVICE_HIERARCHY", "OLLAMA_VULKAN", _THREADS_VARIABLE}
"""The allowlist of environment variables that a claim may set through its field `env`, besides `SHARE_VARIABLES`."""
_GPU_VARIABLES = (ALLOWED_CLAIM_VARIABLES | {"CUDA_DEVICE_ORDER", *SHARE_VARIABLES}) - {_THREADS_VARIABLE}
NOT_INHERITED = _GPU_SELECTION_VARIABLES | {
    "GPU_DEVICE_ORDINAL",
    "SHOAL_GPU_UUIDS",
    _CLAIMED_THREADS_VARIABLE,
    _SHARE_MARK_VARIABLE,
}
"""The variables that a job does not inherit, mainly those that hold an earlier selection of GPUs.

GPU libraries apply several selections on top of each other, so an inherited selection could hide the claimed GPU.
"""
# The default range from which a job's `SHOAL_PORT` is chosen. It lies below the kernel's ephemeral port range.
JOB_PORTS = 20000, 29999


def build_claim_environment(claim: Mapping[str, Any], inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment for a program that runs under the claim: `inherited`, restricted to the claimed GPUs.

    The user's own OMP_NUM_THREADS and `SHARE_VARIABLES` are kept. If the claim has no `env`, for example because it
    was refused, the result equals `inherited`.
    """
    if not claim.get("env"):
        return dict(inherited)
    kept = strip_claim_variables(inherited)
    return kept | build_claim_variables(claim, kept)


def strip_claim_variables(inherited: Mapping[str, str]) -> dict[str, str]:
    """Returns a copy of the environment without GPU selections and other variables that an earlier claim has set.

    The environment has such variables if one job starts another job.
    """
    kept = {
        name: value for name, value in inherited.items() if name.removeprefix(_APPTAINER_PREFIX) not in NOT_INHERITED
    }
    # Drop OMP_NUM_THREADS if it is empty or was set by an enclosing claim. Keep a value that the user chose.
    if kept.get(_THREADS_VARIABLE) in ("", inherited.get(_CLAIMED_THREADS_VARIABLE)):
        kept.pop(_THREADS_VARIABLE, None)
    # Drop what an enclosing share has set, unless the user has changed it since.
    for name in SHARE_VARIABLES.keys() & inherited.get(_SHARE_MARK_VARIABLE, "").split(","):
        for spelling in (name, _APPTAINER_PREFIX + name):
            if kept.get(spelling) == SHARE_VARIABLES[name]:
                del kept[spelling]
    # An empty GGML_VK_VISIBLE_DEVICES means that the parent job's claim hid all Vulkan GPUs. That claim also set
    # OLLAMA_VULKAN, so remove that variable too.
    if inherited.get("GGML_VK_VISIBLE_DEVICES") == "":
        kept.pop("OLLAMA_VULKAN", None)
        kept.pop(f"{_APPTAINER_PREFIX}OLLAMA_VULKAN", None)
    return kept


def build_claim_variables(claim: Mapping[str, Any], base_environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the environment variables to set for a claim: its GPU selection, its threads, and those of a share.

    `base_environment` is the inherited environment, already cleared of the variables of any enclosing claim. An
    OMP_NUM_THREADS in that environment takes precedence over the claim's value.
    """
    assigned = {name: value for name, value in claim["env"].items() if name in ALLOWED_CLAIM_VARIABLES}
    if _THREADS_VARIABLE in base_environment:
        assigned.pop(_THREADS_VARIABLE, None)
    elif _THREADS_VARIABLE in assigned:
        assigned[_CLAIMED_THREADS_VARIABLE] = assigned[_THREADS_VARIABLE]
    assigned["SHOAL_GPU_UUIDS"] = ",".join(claim.get("gpu_uuids") or ())
    assigned |= _build_cuda_visible_devices_variables(claim)
    assigned |= _build_share_variables(claim, base_environment)
    return assigned | {_APPTAINER_PREFIX + name: value for name, value in assigned.items() if name in _GPU_VARIABLES}


def _build_share_variables(claim: Mapping[str, Any], base_environment: Mapping[str, str]) -> dict[str, str]:
    """Returns the `SHARE_VARIABLES` that the claim has and the user has not chosen, with the mark that names them."""
    chosen = {name.removeprefix(_APPTAINER_PREFIX) for name, value in base_environment.items() if value}
    if chosen & _JAX_FRACTION_VARIABLES:
        chosen.add("XLA_PYTHON_CLIENT_PREALLOCATE")
    variables = {name: value for name, value in SHARE_VARIABLES.items() if name in claim["env"] and name not in chosen}
    return variables | {_SHARE_MARK_VARIABLE: ",".join(variables)} if variables else {}


def _build_cuda_visible_devices_variables(claim: Mapping[str, Any]) -> dict[str, str]:
    """Returns the environment variables that select the claim's NVIDIA GPUs by index, as in CUDA_VISIBLE_DEVICES=0,1.

    Indices are preferred to UUIDs, because DeepSpeed, and vLLM up to 0.23, fail on a GPU UUID. Returns {} if the claim
    has no indices, which happens if the granting node was not sure of them.

    The indices are correct only with CUDA_DEVICE_ORDER=PCI_BUS_ID.
    """
    numbers = ",".join(str(int(number)) for number in claim.get("cuda_numbers") or ())
    return {"CUDA_VISIBLE_DEVICES": numbers, "CUDA_DEVICE_ORDER": "PCI_BUS_ID"} if numbers else {}

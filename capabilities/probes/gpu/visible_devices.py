"""Parses the environment variables that limit a process to some GPUs, such as CUDA_VISIBLE_DEVICES.

An agent that is started with one of these variables offers only the selected GPUs.
"""

import re
from collections.abc import Sequence

_NUMBER = re.compile(r"\+?[0-9]{1,6}", re.ASCII)


def visible_gpu_indexes(variable: str | None, uuids: Sequence[str | None]) -> list[int]:
    """Returns the indexes into `uuids` of the GPUs that a value of CUDA_VISIBLE_DEVICES selects, in the value's order.

    The value lists indexes and UUID prefixes; None selects all GPUs. Parsing stops at an invalid entry, such as -1, as
    it does in CUDA, ROCr and HIP. Those runtimes also stop at an unknown UUID. This function skips an unknown UUID
    instead, so that one failed GPU does not hide the GPUs after it.
    """
    if variable is None:
        return list(range(len(uuids)))
    indexes: list[int] = []
    for entry in map(str.strip, variable.upper().split(",")):
        if entry.startswith(("GPU-", "MIG-")):
            matches = [index for index, uuid in enumerate(uuids) if uuid and uuid.upper().startswith(entry)]
            indexes += matches if len(matches) == 1 else []
        elif _NUMBER.fullmatch(entry) and int(entry) < len(uuids):
            indexes.append(int(entry))
        else:
            break
    return list(dict.fromkeys(indexes))


def is_gpu_in_affinity_mask(mask: str | None, number: int) -> bool:
    """Returns True if a value of Intel's ZE_AFFINITY_MASK allows the GPU with index `number`.

    An entry for one of the GPU's tiles, such as `0.1`, allows the GPU too. An empty mask allows all GPUs.
    """
    return mask in (None, "", "default") or str(number) in (
        entry.strip().partition(".")[0] for entry in mask.split(",")
    )

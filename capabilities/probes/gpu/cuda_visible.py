"""Counts the GPUs that CUDA shows to a process under CUDA_VISIBLE_DEVICES.

CUDA reads the list from the left, and stops at the first entry that names no device. If an entry names a device twice,
all are hidden. NVML ignores the variable, because it describes the machine and not the process.
"""

import re
from collections.abc import Sequence


def visible_count(
    variable: str, count: int, ids: Sequence[str | None] = (), instances: Sequence[str | None] = ()
) -> int:
    """Returns how many of `count` devices are visible under `variable`. `ids`: their UUIDs; None is unknown.

    `instances`: UUIDs of MIG instances. CUDA shows at most one MIG instance, and no other device beside it.
    """
    seen: set[object] = set()
    for entry in map(str.strip, variable.split(",")):
        if entry.startswith("MIG-"):
            exists = any(known is None or known.startswith(entry) for known in instances)
            return len(seen) or int(exists)
        device = _device(entry, count, ids)
        if device is None:
            break
        if device in seen:
            return 0
        seen.add(device)
    return len(seen)


def _device(entry: str, count: int, ids: Sequence[str | None]) -> object | None:
    """Returns the device that an entry names, by index or by the beginning of its UUID."""
    if re.fullmatch(r"\+?[0-9]{1,6}", entry, re.ASCII):
        index = int(entry)
        return index if index < count else None
    if entry.startswith("GPU-"):
        named = [index for index, known in enumerate(ids) if known is not None and known.startswith(entry)]
        return named[0] if len(named) == 1 else None
    return None

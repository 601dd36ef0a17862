"""Reads the variables that limit a process to some GPUs. An agent that is started with one offers only those GPUs."""

import re
from collections.abc import Sequence

_NUMBER = re.compile(r"\+?[0-9]{1,6}", re.ASCII)


def visible_indexes(variable: str | None, uuids: Sequence[str | None]) -> list[int]:
    """Returns the places in `uuids` that a list of numbers and beginnings of uuids names, in the list's order.

    The list ends at an entry that is neither, such as -1, as it does for CUDA, ROCr and HIP. They also stop at an
    unknown uuid. Here that is skipped, because a card that has failed must not take the others with it.
    """
    if variable is None:
        return list(range(len(uuids)))
    places: list[int] = []
    for entry in map(str.strip, variable.upper().split(",")):
        if entry.startswith(("GPU-", "MIG-")):
            named = [place for place, uuid in enumerate(uuids) if uuid and uuid.upper().startswith(entry)]
            places += named if len(named) == 1 else []
        elif _NUMBER.fullmatch(entry) and int(entry) < len(uuids):
            places.append(int(entry))
        else:
            break
    return list(dict.fromkeys(places))


def in_affinity_mask(mask: str | None, number: int) -> bool:
    """Returns True if ZE_AFFINITY_MASK allows a card, or one of its tiles (`0.1`). An empty mask allows all."""
    return mask in (None, "", "default") or str(number) in (
        entry.strip().partition(".")[0] for entry in mask.split(",")
    )

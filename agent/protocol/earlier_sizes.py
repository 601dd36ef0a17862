"""Keeps the meaning of GPU sizes in jobs and services that 0.19.0 or an earlier release stored. No I/O.

There, `48G` took a card whose memory rounds up to 48 GiB. Now it takes any card that is sold as 48 GB, such as an L40S
with 45 GiB, on which the stored work may run out of memory. This module works on the text, because the job queue is too
light to load the parser of requirements.

This release respells such work when it reads it. A queue or supervisor of 0.19.0 that still runs does not, so the agent
respells their requests. It knows those by the lack of `SOLD_SIZES_FIELD`.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from .work_traits import WorkTraits

SOLD_SIZES_FIELD = "sold_sizes"
"""A field of the request itself. An agent of 0.19.0 ignores it there, but would refuse it among the arguments."""
_MIB_PER_GIB = 1024
_DEVICE_FIELDS = ("vram_mb", "memory_mb")
_SIZE = r"(?P<gib>[2-9]|[1-9][0-9]{1,2})\s?[Gg]"
_QUOTED = r""" "(?:[^"\\]|\\.)*" | (?<!\w) '(?:[^'\\]|\\.)*' """
# Each command and agent imports this module, and few need this pattern, so it is compiled at its first use.
_TOKEN = rf"""(?x)
    (?<![\w./-]) (?P<key> gpu_vram_mb | gpu_vram_max_mb | gpu_memory_mb | vram_mb | memory_mb )
        (?: \s* (?: >= | < ) | (?P<range> \s* ==? | \s ) )  # a bound, or the start of a range
        \s* (?P<typed> (?P<quote> ["']? ) {_SIZE} (?P=quote) )
        (?(range) (?= \s* \.\. ) | (?! \w ) )  # a range goes on with two dots, and 48GiB is no 48G
    | {_QUOTED}  # matched only so that nothing inside it is
    | (?P<bracket> [][] )  # the start or end of a term on devices
    """


def arguments_as_meant(message: Mapping[str, Any]) -> Any:
    """Returns the unchecked arguments of a request on the socket, respelled if they are for a job of 0.19.0."""
    arguments: Any = message.get("args")
    if SOLD_SIZES_FIELD in message or not _lists_features(arguments):
        return arguments
    return with_earlier_sizes(arguments) if WorkTraits.from_arguments(arguments).is_submitted_job else arguments


def _lists_features(arguments: Any) -> bool:
    return type(arguments).__name__ == "dict" and isinstance(arguments.get("features"), list)


def with_earlier_sizes(request: Mapping[str, Any]) -> dict[str, Any]:
    """Returns these arguments of `reserve` or `explain`, spelled to take the cards that they took in 0.19.0."""
    respelled = dict(request)
    if size := re.fullmatch(_SIZE, "".join(str(request.get("gpu_memory")).split())):
        respelled["gpu_memory"] = f"{size['gib']}.0G"
    if isinstance(requirement := request.get("requirement"), str):
        respelled["requirement"] = _with_bounds_in_mib(requirement)
    if isinstance(task := request.get("task"), dict) and "requirement" in task:
        respelled["task"] = with_earlier_sizes(request["task"])
    return respelled


def _with_bounds_in_mib(requirement: str) -> str:
    """Replaces the size in `>=48G`, `<48G` and `48G..80G` by the fewest MiB that round up to it."""
    is_in_device = False

    def respell(token: re.Match[str]) -> str:
        nonlocal is_in_device
        if token["bracket"]:
            is_in_device = token["bracket"] == "["
        # Outside a term such as `gpu[vram_mb>=48G]`, `vram_mb` is a label of the user's.
        if not token["key"] or (token["key"] in _DEVICE_FIELDS and not is_in_device):
            return token[0]
        return token[0].removesuffix(token["typed"]) + str((int(token["gib"]) - 1) * _MIB_PER_GIB + 1)

    return re.sub(_TOKEN, respell, requirement)

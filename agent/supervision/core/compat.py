"""`CommonSupport`: the rules that all supervisors of a service know, whatever their releases.

Supervisors exchange no messages. Two of them can be active at once, for example just after a partition has healed.
If they ranked the workers by different rules, each would stop another worker as the surplus, and none might be left.
So a rule that came with a later release applies only while every listed supervisor knows it, even the standbys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from ....capabilities.record.features import lacks
from ...protocol.worker_labels import LEAVES_SMALL_GPUS, MOVES, VERSION, text_label

if TYPE_CHECKING:
    from ...client.values import Worker


class CommonSupport(NamedTuple):
    """The rules that are in force. The defaults hold until the first view."""

    no_moves_on: str = ""
    """The node of a supervisor that knows no moves, and would stop a move's new worker as a surplus; or ""."""
    leaves_small_gpus: bool = False
    """All stop a worker on a small GPU for one on a fast GPU."""
    knows_successors: bool = False
    """All stop a replaced actor first. With two rankings, both that actor and its successor could be stopped."""
    knows_patience: bool = False
    """All rank a busy actor like one that serves, when they choose a surplus."""

    @classmethod
    def of(cls, supervisors: Sequence[Worker], *, leaves_small_gpus: bool) -> CommonSupport:
        """Reads the supervisors' labels. `leaves_small_gpus` is the caller's own rule, which may not be listed yet."""
        return cls(
            no_moves_on=next((each.node for each in supervisors if MOVES not in each.labels), ""),
            leaves_small_gpus=leaves_small_gpus and all(LEAVES_SMALL_GPUS in each.labels for each in supervisors),
            knows_successors=all(has_feature(each, "succession") for each in supervisors),
            knows_patience=all(has_feature(each, "patience") for each in supervisors),
        )


def has_feature(supervisor: Worker, feature: str) -> bool:
    release = text_label(supervisor.labels, VERSION)
    return bool(release) and not lacks(release, feature)

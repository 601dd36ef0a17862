"""`CommonFeatures`: the rules that all supervisors of a service know, whatever their releases.

Supervisors exchange no messages. Two of them can be active at once, for example just after a partition has healed.
If they ranked the workers by different rules, each would stop another worker as the surplus, and none might be left.
So a rule that came with a later release applies only while every listed supervisor knows it, even the standbys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from ....capabilities.record.release_features import lacks_feature
from ...protocol.worker_labels import LEAVES_SMALL_GPUS, MOVES, VERSION, text_label

if TYPE_CHECKING:
    from ...client.values import Worker


class CommonFeatures(NamedTuple):
    """The rules that are in force. The defaults hold until the first view."""

    node_lacking_moves: str = ""
    """The node of a supervisor that knows no moves, and would stop a move's new worker as a surplus; or ""."""
    moves_off_small_gpus: bool = False
    """All stop a worker on a small GPU for one on a fast GPU."""
    stops_superseded_actors_first: bool = False
    """All stop a replaced actor first. With two rankings, both that actor and its successor could be stopped."""
    ranks_busy_actors_as_serving: bool = False
    """All rank a busy actor like one that serves, when they choose a surplus."""

    @classmethod
    def from_supervisors(cls, supervisors: Sequence[Worker], *, moves_off_small_gpus: bool) -> CommonFeatures:
        """Reads the supervisors' labels. `moves_off_small_gpus` is the caller's own rule, perhaps not listed yet."""
        return cls(
            node_lacking_moves=next((each.node for each in supervisors if MOVES not in each.labels), ""),
            moves_off_small_gpus=moves_off_small_gpus and all(LEAVES_SMALL_GPUS in each.labels for each in supervisors),
            stops_superseded_actors_first=all(has_feature(each, "succession") for each in supervisors),
            ranks_busy_actors_as_serving=all(has_feature(each, "patience") for each in supervisors),
        )


def has_feature(supervisor: Worker, feature: str) -> bool:
    release = text_label(supervisor.labels, VERSION)
    return bool(release) and not lacks_feature(release, feature)

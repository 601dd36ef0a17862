"""Determines which newer rules a supervisor may use while the service's other supervisors run older releases.

Supervisors exchange no messages, and two of them can be active at once, for example just after a partition has healed.
If they ranked the workers by different rules, each would stop a different worker as surplus, and none might be left.
So a rule from a later release applies only while every listed supervisor supports it, including the standbys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from ....capabilities.record.release_features import lacks_feature
from ...protocol.worker_labels import LEAVES_SMALL_GPUS, MOVES, VERSION, get_text_label

if TYPE_CHECKING:
    from ...client.values import Worker


class CommonFeatures(NamedTuple):
    """Says which newer rules for choosing a worker to stop are supported by all supervisors of a service.

    The default values apply until the supervisor has read its first view of the cluster.
    """

    node_lacking_moves: str = ""
    """The node of a supervisor whose release cannot move workers from CPUs to GPUs; "" if all supervisors can.

    That supervisor would undo a move, by stopping the new worker as surplus.
    """
    moves_off_small_gpus: bool = False
    """True if all supervisors stop a worker on a slow, integrated GPU in favour of a worker on a fast GPU."""
    stops_superseded_actors_first: bool = False
    """True if all supervisors agree on which of two duplicate actors to stop after a partition: the replaced one.

    If the supervisors disagreed on this, both actors could be stopped.
    """
    ranks_busy_actors_as_serving: bool = False
    """True if all supervisors treat an actor that is too busy to respond as healthy, when choosing a worker to stop."""

    @classmethod
    def from_supervisors(cls, supervisors: Sequence[Worker], *, moves_off_small_gpus: bool) -> CommonFeatures:
        """Finds the rules that all the supervisors support, from their labels.

        `moves_off_small_gpus` is the calling supervisor's own setting. It is needed because the caller may not be
        listed among the `supervisors` yet.
        """
        nodes_lacking_moves = (supervisor.node for supervisor in supervisors if MOVES not in supervisor.labels)
        all_leave_small_gpus = all(LEAVES_SMALL_GPUS in supervisor.labels for supervisor in supervisors)
        return cls(
            node_lacking_moves=next(nodes_lacking_moves, ""),
            moves_off_small_gpus=moves_off_small_gpus and all_leave_small_gpus,
            stops_superseded_actors_first=all(has_feature(supervisor, "succession") for supervisor in supervisors),
            ranks_busy_actors_as_serving=all(has_feature(supervisor, "patience") for supervisor in supervisors),
        )


def has_feature(supervisor: Worker, feature: str) -> bool:
    """Returns True if the supervisor's release of shoal has the feature. An unknown release counts as too old."""
    release = get_text_label(supervisor.labels, VERSION)
    return bool(release) and not lacks_feature(release, feature)

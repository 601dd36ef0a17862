"""The pure functions take plain records and a task, and agree with `place`."""

from shoal.capabilities import NodeCapabilities, PlacementRequirement
from shoal.placement import (
    NodeRecord,
    Task,
    View,
    compute_fit_score,
    compute_task_fit_score,
    explain_placement,
    filter_candidates,
    place,
    rank_candidates,
    select_best_node,
)


def test_filter_rank_and_select_accept_plain_node_records_and_agree_with_place():
    labels = {
        "vm": {"cpu_count": 2},
        "small": {"gpu_count": 1, "cpu_count": 8},
        "big": {"gpu_count": 2, "cpu_count": 64},
    }
    nodes = [NodeRecord(node_id=name, capabilities=NodeCapabilities(each)) for name, each in labels.items()]
    task = Task(requirement=PlacementRequirement().min_int("gpu_count", 1))
    filtered = filter_candidates(iter(nodes), task)
    assert [node.name for node, _ in filtered.excluded] == ["vm"]
    assert [node.name for node in rank_candidates(nodes[1:], task)] == ["big", "small"]
    assert compute_task_fit_score(nodes[2], task) == compute_fit_score(nodes[2]) > compute_fit_score(nodes[0])
    chosen = select_best_node(nodes, task).chosen
    assert chosen == explain_placement(nodes, task).chosen == place(View.of(nodes), task, now=0).chosen

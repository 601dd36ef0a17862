"""A replica's copy, fed with the messages of an agent."""

from shoal.agent.cluster.record_maps import record_to_map
from shoal.agent.embedding.replica_state import ReplicaState
from shoal.capabilities.values.labels import LABELS
from shoal.placement.nodes.node_record import NodeRecord


def message(event="snapshot", **capabilities):
    row = record_to_map(NodeRecord(node_id="box"), with_capabilities=True)
    row["capabilities"] = {"labels": {}, "devices": [], "unlisted": []} | capabilities
    return {"event": event, "nodes": [row], "gone": [], "token": "t", "here": "box", "isolated": False, "now": 0.0}


def test_a_label_that_an_older_agent_knows_only_by_its_code_gets_its_name():
    replica = ReplicaState()
    replica.take(message(labels={"os": "linux"}, unlisted=[[LABELS["gpu_cards"].code, "1 x A + 1 x B"], [60000, 1]]))
    have = replica.snapshot().view.get("box").capabilities
    assert (dict(have.labels), have.unlisted) == ({"gpu_cards": "1 x A + 1 x B", "os": "linux"}, ((60000, 1),))


def test_an_agent_that_is_connected_but_silent_for_three_seconds_counts_as_cut_off():
    now = 0.0
    replica = ReplicaState(lambda: now)
    replica.take(message())
    now = 2.9
    assert replica.find("").picture.cut_off_s is None
    now = 3.5
    assert replica.find("").picture.cut_off_s == 3.5
    replica.take(message("changed"))
    assert replica.find("").picture.cut_off_s is None

import pytest
from shoal.agent.client import requests
from shoal.agent.client.values import Node


def test_a_node_of_an_answer_names_itself_wherever_a_node_may_stand():
    node = Node("a" * 32, "n1")
    assert requests.build_call_arguments(node=node, options={"avoid": (node, "n2")}) == {
        "node": node.node_id,
        "options": {"avoid": [node.node_id, "n2"]},
    }
    assert requests.build_query("show", node=node)[1] == {"node": node.node_id}


def test_a_key_is_an_option_of_each_placement():
    asked = requests.build_place_claim_arguments(
        {"requirement": "mlx"}, "c1", key="user-42", options={"strict": True}, gpus=1
    )
    assert asked["options"] == {"strict": True, "key": "user-42"}
    assert "options" not in requests.build_place_claim_arguments("a job", "c1")


def test_a_claim_names_its_node_too():
    claim = {"node_id": "a" * 32, "claim_id": "job-17", "granted": True}
    assert requests.build_call_arguments(node=claim, claim_id="job-17") == {"node": "a" * 32, "claim_id": "job-17"}
    assert requests.build_call_arguments(labels={"node_id": "x"}) == {"labels": {"node_id": "x"}}


def test_one_key_of_a_label_is_not_read_as_its_letters():
    assert requests.build_unset_labels_arguments("tier") == {"keys": ["tier"]}
    assert requests.build_unset_labels_arguments(key for key in ("tier", "rack")) == {"keys": ["tier", "rack"]}


def test_labels_that_look_like_a_condition_are_logged_once(caplog):
    requests._warn_that_labels_do_not_filter.cache_clear()
    for keys in (["rack"], {"rack": "b"}.keys(), {}, True):
        requests.build_query("members", labels=keys)
    assert caplog.messages == []
    for labels in ({"rack": "b"}, {"zone": "a"}, ["rack=b"]):
        requests.build_query("members", labels=labels)
    (message,) = caplog.messages
    assert "require=" in message


def test_a_label_as_a_keyword_is_told_the_requirement():
    with pytest.raises(TypeError, match="write the requirement 'rack=r1'"):
        requests.build_resource_arguments({"rack": "r1"})

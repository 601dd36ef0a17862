from shoal.agent.client import questions
from shoal.agent.client.values import Node


def test_a_node_of_an_answer_names_itself_wherever_a_node_may_stand():
    node = Node("a" * 32, "n1")
    assert questions.given(node=node, options={"avoid": (node, "n2")}) == {
        "node": node.node_id,
        "options": {"avoid": [node.node_id, "n2"]},
    }
    assert questions.query("show", node=node)[1] == {"node": node.node_id}


def test_a_key_is_an_option_of_each_placement():
    asked = questions.place_claim({"requirement": "mlx"}, "c1", key="user-42", options={"strict": True}, gpus=1)
    assert asked["options"] == {"strict": True, "key": "user-42"}
    assert "options" not in questions.place_claim("a job", "c1")


def test_a_claim_names_its_node_too():
    claim = {"node_id": "a" * 32, "claim_id": "job-17", "granted": True}
    assert questions.given(node=claim, claim_id="job-17") == {"node": "a" * 32, "claim_id": "job-17"}
    assert questions.given(labels={"node_id": "x"}) == {"labels": {"node_id": "x"}}


def test_one_key_of_a_label_is_not_read_as_its_letters():
    assert questions.unset_arguments("tier") == {"keys": ["tier"]}
    assert questions.unset_arguments(key for key in ("tier", "rack")) == {"keys": ["tier", "rack"]}

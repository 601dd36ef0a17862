"""Measures, version series and `number(...)` hold on nodes of older releases. An older own agent keeps its answers."""

import contextlib

import pytest
import scene
from releases import TODAY
from shoal.agent import Client
from shoal.agent.errors import BadRequirement
from shoal.capabilities import parse_requirement

from tests.deadlines import PATIENCE

CHEAP = "price<=number(0.5)"


@pytest.fixture
def clients(agents, directory, release):
    cheap = {"price": "0.45", "cost": 2, "nvidia_driver": "550.54.15"}
    members = {"new": (TODAY, scene.GPU_BOX | {"price": 2}), "old": (release, scene.GPU_BOX | cheap)}
    new, old = scene.start(agents, directory, **members)
    with Client(str(new.socket)) as of_new, Client(str(old.socket)) as of_old:
        yield of_new, of_old


@pytest.mark.parametrize("release", ["4f49efde", pytest.param("1004c0c", marks=pytest.mark.long)])
def test_number_syntax_works_on_an_older_remote_node_but_is_rejected_by_an_older_local_agent(clients):
    new, old = clients
    listed = new.gpus(CHEAP)
    assert ([gpu["node"] for gpu in listed], listed.unanswered) == (["old", "old"], [])

    refused = new.claim("dear", node="old", gpus=1, require="price>number(0.5)")
    assert not refused.granted
    assert "price>number(0.5)" in refused.reason
    with contextlib.ExitStack() as first:
        assert first.enter_context(new.hold("first", node="old", gpus=2, require=CHEAP)).granted
        with new.reserve(gpus=1, require=CHEAP, wait=PATIENCE, on_wait=lambda *_: first.close()) as waited:
            assert waited.node == "old"

    for ask in (old.find, old.place, lambda text: old.find(options={"fallbacks": [text]})):
        with pytest.raises(BadRequirement, match=r"upgrade it to 0\.15\.0 for number"):
            ask(CHEAP)


@pytest.mark.parametrize("release", ["fa201070"])
def test_decimal_and_version_conditions_work_on_an_older_remote_node_but_not_an_older_local_agent(clients):
    new, old = clients
    with new.reserve(gpus=1, require="price<=0.5, nvidia_driver=550", wait=PATIENCE) as claim:
        assert claim.node == "old"
    assert not new.claim("other-driver", node="old", gpus=1, require="nvidia_driver!=550").granted

    assert not old.find(parse_requirement("price<=0.5"))
    wanted = parse_requirement("cost<3, price 0.1..1")
    assert [node.name for node in old.find(wanted)] == ["old"]
    assert old.place({"requirement": wanted.to_wire()}).node.name == "old"

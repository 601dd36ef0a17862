"""Which key `shoal init --force` leaves on a machine that belongs to a cluster."""

from pathlib import Path

import pytest
from shoal.agent.cli.init.files import NodeFiles
from shoal.agent.cli.init.places import NodeDirectories
from shoal.agent.cli.init.plan import make_init_plan
from shoal.agent.cli.init.token import Invitation
from shoal.agent.errors import Refused

KEY = bytes(range(32))
FIRST = {"gossip.bind": "127.0.0.2", "node.name": "box"}


@pytest.fixture
def init(tmp_path):
    """Returns a function that writes the files of a member of the cluster `lab`, and returns the plan."""
    places = NodeDirectories(config=tmp_path / "etc", state=tmp_path / "state")

    def init(flags, seed=None, *, force=True):
        files = NodeFiles.read(places)
        plan = make_init_plan(files, seed and Invitation(key=KEY, cluster="lab", seeds=(seed,)), flags, force=force)
        list(files.write(plan.changes, plan.key if plan.is_new_key else None, plan.state_dir, plan.bind_fallback))
        return plan

    init(FIRST, ("127.0.0.1", 7931), force=False)
    return init


@pytest.mark.parametrize("flags", [{"gossip.bind": "127.0.0.3"}, FIRST | {"gossip.bind": "127.0.0.3"}, FIRST])
def test_new_address_keeps_the_key_the_seeds_and_the_cluster(init, flags):
    plan = init(flags)
    assert (plan.key, plan.is_new_key) == (KEY, False)
    gossip = plan.config.gossip
    assert (gossip.bind[0], gossip.cluster, gossip.seeds) == (flags["gossip.bind"], "lab", (("127.0.0.1", 7931),))


@pytest.mark.parametrize("flags", [{}, {"gossip.bind": "127.0.0.3", "gossip.cluster": "other"}])
def test_force_otherwise_starts_a_new_cluster(init, flags):
    plan = init(flags)
    assert (plan.key != KEY, plan.is_new_key, plan.config.gossip.seeds) == (True, True, ())


def test_new_address_needs_force(init):
    with pytest.raises(Refused):
        init({"gossip.bind": "127.0.0.3"}, force=False)


def test_damaged_key_is_replaced(init):
    Path(init(FIRST).config.gossip.key_file).write_text("no key")
    assert init({"gossip.bind": "127.0.0.3"}).is_new_key


def test_member_that_follows_the_cluster_to_another_network_takes_the_seeds_of_the_token(init):
    plan = init({"gossip.bind": "127.0.1.2"}, ("127.0.1.1", 7931))
    assert (plan.is_new_key, plan.config.gossip.seeds) == (False, (("127.0.1.1", 7931),))

"""Nodes of the last release without workers read the section of today's, and their publications are workers."""

import scene
from releases import TODAY


def test_an_older_node_sees_only_workers_that_serve_and_its_own_are_listed(agents, directory, eventually):
    old, new = scene.start(agents, directory, old=("9aaedb20", scene.PLAIN), new=(TODAY, scene.PLAIN))
    with (
        old.client() as there,
        new.client() as here,
        here.hold("c", cpus=1),
        there.published("embed", "theirs", "h:1"),
        here.published("embed", "slow", "h:2", state="starting"),
        here.published("embed", "s", "-", state="supervising"),
        here.published("embed", "ours", "h:3", claim_id="c"),
        there.replica() as replica,
    ):
        eventually(lambda: [runtime.instance for runtime in there.show("new").runtimes] == ["ours"], "today's worker")
        (theirs,) = eventually(lambda: [each for each in here.workers("embed") if each.node == "old"], "the older one")
        assert (theirs.state, theirs.handle, theirs.user, theirs.claim_id) == ("ready", "h:1", None, None)
        eventually(lambda: {each.instance for each in replica.workers("embed")} == {"ours", "theirs"}, "the replica")

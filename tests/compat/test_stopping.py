"""A cancelled worker whose library, own agent or claim's agent is of an older release."""

import subprocess

import pytest
import scene
from releases import RELEASES, TODAY, marks_of, python

from tests.system.conftest import PATIENCE, environment

WITHOUT_GRACE = [it for it in RELEASES if scene.has_workers(it) and not scene.has_grace(it)]
# Arguments: the sockets of the holder's agent and of the claimed node's, and that node's name.
HOLDER = """
import sys
from shoal.agent import Client
shoal, there, node = Client(sys.argv[1]), Client(sys.argv[2]), sys.argv[3]
for hold in (
    lambda: shoal.reserve(cpus=1, node=node),
    lambda: shoal.hold("held", cpus=1, node=node),
    lambda: shoal.keep([shoal.claim("kept", cpus=1, node=node)]),
):
    with hold() as held:
        claim = held[0] if isinstance(held, list) else held
        with there.published("infer", "a", "h:1", claim_id=claim.claim_id):
            assert there.cancel(claim.claim_id) == 0
            assert not there.claims()
            assert claim.lost.wait(10)
"""
# Argument: the agent's socket.
HASTY_CLIENT = """
import sys
from shoal.agent import Client
shoal, hasty = Client(sys.argv[1]), Client(sys.argv[1], timeout=2.5)
with shoal.hold("held", cpus=1), shoal.published("infer", "a", "h:1", claim_id="held"):
    assert shoal.cancel("held") > 0
    with hasty.hold("held", cpus=1) as claim:
        assert not claim.granted
"""


@pytest.mark.parametrize("old", [pytest.param(it, marks=marks_of(it)) for it in WITHOUT_GRACE])
def test_with_an_older_library_or_agent_a_cancelled_worker_loses_its_claim_at_once(agents, directory, old):
    new_node, old_node = scene.start(agents, directory, new=(TODAY, scene.PLAIN), old=(old, scene.PLAIN))
    for library, own, claimed in ((old, new_node, new_node), (TODAY, old_node, new_node), (TODAY, new_node, old_node)):
        command = [*python(library), "-c", HOLDER, own.socket, claimed.socket, claimed.name]
        subprocess.run(command, env=environment(), timeout=PATIENCE, check=True)


def test_older_client_that_sends_no_timeout_is_refused_before_it_times_out(agents, directory):
    (node,) = scene.start(agents, directory, new=(TODAY, scene.PLAIN))
    command = [*python("8e36826c"), "-c", HASTY_CLIENT, node.socket]
    subprocess.run(command, env=environment(), timeout=PATIENCE, check=True)

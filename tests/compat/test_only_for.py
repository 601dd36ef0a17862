"""A node with `node.only_for` beside an agent, a client and a replica of release 0.14.0."""

import subprocess

from releases import python

from tests.deadlines import PATIENCE

BEFORE = "4f49efde"
PROGRAM = """
import sys
from shoal.agent import Client

with Client(sys.argv[1]) as client, client.replica() as replica:
    print(len(client.find("cpu_count=64")), len(replica.find("cpu_count=64")), len(client.find("backup")))
    print(replica.explain("backup, cpu_count=64"))
"""


def test_only_for_node_looks_cordoned_to_older_agents_but_older_clients_can_request_it(agents, eventually):
    nas = agents("nas", node={"only_for": "backup"}, labels={"cpu_count": 64}).start().ready()
    old = agents("old", gossip={"seeds": [nas.address]}).of_release(BEFORE).start().ready()
    with old.client() as client:
        client.wait(1, PATIENCE, requirement="backup")
        reason = eventually(lambda: client.show("nas").schedule_reason)
        assert "upgrade" in reason
        assert not client.find("cpu_count=64")
    printed = subprocess.check_output([*python(BEFORE), "-c", PROGRAM, nas.socket], text=True, timeout=PATIENCE)
    assert printed.startswith("0 0 1\n")
    assert reason in printed

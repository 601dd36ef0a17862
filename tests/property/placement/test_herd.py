"""Herd effect: 20 clients place 200 actors on 50 nodes, each from its own view, which is a second old.

If all chose the node with the best score, they would all choose the same one. Choosing the better of two random
candidates spreads them (Mitzenmacher 2001). The target node decides, with the agent's own check and ledger.
"""

from random import Random

import pytest
from shoal.agent.node.claims.accounting import NodeMeasurement
from shoal.agent.node.claims.claim import ClaimDenied, ClaimRequest
from shoal.agent.node.claims.ledger import ClaimLedger
from shoal.capabilities import NodeCapabilities
from shoal.placement import Demand, NodeRecord, NodeState, NodeVitals, Options, Pick, Policy, Task, View, place
from shoal.placement.nodes.node_stock import resource_stock_of

CLIENTS, ACTORS, NODES, LOAD = 20, 200, 50, 0.7
NODE_MB, ACTOR_MB, RESERVE_MB = 64 * 1024, 8 * 1024, 1024
SLOTS = NODES * ((NODE_MB - RESERVE_MB) // ACTOR_MB)
TASK = Task(memory_request_mb=ACTOR_MB)
MACHINE = NodeCapabilities({"ram_mb": NODE_MB, "cpu_count": 16})


class Cluster:
    """Nodes at a constant load: when an actor starts, a random other one ends."""

    def __init__(self, chance):
        self.chance, self.actors = chance, []
        self.ledgers = {f"{number:032x}": ClaimLedger() for number in range(NODES)}
        while len(self.actors) < round(SLOTS * LOAD):  # unevenly, so that some nodes are full or nearly full
            self.claim(chance.choice([*self.ledgers]), "earlier", 0.0)

    def view(self, now):
        return View.of([record(node_id, ledger.claimed_mb, now) for node_id, ledger in self.ledgers.items()], here="")

    def claim(self, node_id, holder, now):
        ledger = self.ledgers[node_id]
        asked = ClaimRequest(
            claim_id=str(ledger.fence), holder=holder, uid=0, demand=Demand(memory_mb=ACTOR_MB), ttl=60.0
        )
        try:
            (claim,) = ledger.grant(
                [asked], resource_stock_of(record(node_id, ledger.claimed_mb, now)), NodeMeasurement(MACHINE), now
            )
        except ClaimDenied:
            return False
        self.actors.append((ledger, claim.claim_id))
        assert ledger.claimed_mb <= NODE_MB - RESERVE_MB, "over-committed"
        return True

    def end_one(self):
        ledger, claim_id = self.actors.pop(self.chance.randrange(len(self.actors) - 1))
        ledger.release(claim_id)


def record(node_id, reserved_mb, now):
    vitals = NodeVitals(ram_available_mb=NODE_MB, load1_centi=0, reserved_mb=reserved_mb)
    return NodeRecord(
        node_id=node_id, name=node_id, state=NodeState.ALIVE, capabilities=MACHINE, vitals=vitals, vitals_at=now
    )


class Client:
    """Places an actor each second, by its view of the second before. That lacks the last actor of all 20 clients."""

    def __init__(self, name, cluster, pick):
        self.name, self.cluster, self.pick, self.chance = name, cluster, pick, Random(name)
        self.phase = self.chance.random()
        self.view = cluster.view(self.phase)

    def place(self, second):
        """Asks the chosen nodes in turn, as `place_claim` does. Returns the number of refusals."""
        now, refused = second + self.phase, ()
        old, self.view = self.view, self.cluster.view(now)
        seed = self.chance.getrandbits(32)
        while True:
            options = Options(avoid=refused, seed=seed, pick=self.pick)
            (node,) = place(old, TASK, policy=Policy.agent, now=now, options=options).chosen
            if self.cluster.claim(node.node_id, self.name, now):
                self.cluster.end_one()
                return len(refused)
            refused = (*refused, node.node_id)


def granted_at_first_try(seed, pick):
    """Places all actors, and returns the share that the first node granted."""
    cluster = Cluster(Random(seed))
    clients = [Client(f"{seed}/{number}", cluster, pick) for number in range(CLIENTS)]
    clients.sort(key=lambda client: client.phase)
    refusals = [client.place(second + 1) for second in range(ACTORS // CLIENTS) for client in clients]
    return refusals.count(0) / ACTORS


@pytest.mark.parametrize("seed", range(3))
def test_power_of_two_choices_on_stale_views_gets_95_percent_of_claims_granted_at_first_try(seed):
    assert granted_at_first_try(seed, Pick.TWO_CHOICES) >= 0.95


def test_picking_the_best_node_on_stale_views_gets_under_80_percent_granted_at_first_try():
    assert granted_at_first_try(0, Pick.BEST) < 0.8

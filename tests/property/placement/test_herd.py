"""Herd effect: many clients place at once, from views that are a second old, and the target node decides.

If all chose the node with the best score, they would all choose the same one. Choosing the better of two random
candidates spreads them (Mitzenmacher 2001).
"""

from random import Random

from shoal.agent.node.claims.ledger import ClaimRequest, Denied, Ledger
from shoal.capabilities import NodeCapabilities
from shoal.placement import NodeRecord, NodeState, NodeVitals, Options, Pick, Task, View, place

NODES, ACTORS = 50, 200
NODE_MB, ACTOR_MB = 64 * 1024, 8 * 1024
LOAD = 0.7
VIEW_AGE_S = 1.0
RESERVE_MB = 1024
SLOTS = NODES * ((NODE_MB - RESERVE_MB) // ACTOR_MB)
TASK = Task(memory_request_mb=ACTOR_MB)
# Lifetime of an actor in seconds, and the rate of new ones that keeps the load of the cluster constant.
STAY_S = 20.0
PER_SECOND = SLOTS * LOAD / STAY_S
LOOK_S = 0.25


class Herd:
    """Nodes that grant claims, and clients that see the nodes as they were a second ago."""

    def __init__(self, seed):
        self.chance = Random(seed)
        self.ledgers = {f"{number:032x}": Ledger() for number in range(NODES)}
        self.history = []
        self.first_tries = self.granted_first = 0

    def look(self, now):
        """Stores the current view, which clients see a second later."""
        self.history.append((now, View.of([self.record(node_id, now) for node_id in self.ledgers], here="")))

    def record(self, node_id, now):
        reserved = self.ledgers[node_id].reserved_mb
        return NodeRecord(
            node_id=node_id,
            name=f"n{int(node_id, 16)}",
            state=NodeState.ALIVE,
            capabilities=NodeCapabilities({"ram_mb": NODE_MB, "cpu_count": 16}),
            vitals=NodeVitals(ram_available_mb=NODE_MB, load1_centi=0, reserved_mb=reserved),
            vitals_at=now,
        )

    def seen(self, now):
        return next(view for at, view in reversed(self.history) if at <= now - VIEW_AGE_S)

    def claim(self, number, now, way):
        """Places one actor: tries the selected nodes in turn, as `place_claim` does."""
        view, avoid = self.seen(now), ()
        for tries in range(8):
            options = Options(avoid=avoid, seed=self.chance.getrandbits(32), pick=way)
            decision = place(view, TASK, now=now, options=options)
            if not decision.ok:
                return
            node_id = decision.chosen[0].node_id
            granted = self._ask(node_id, number, now)
            if tries == 0:
                self.first_tries += 1
                self.granted_first += granted
            if granted:
                return
            avoid = (*avoid, node_id)

    def _ask(self, node_id, number, now):
        ledger = self.ledgers[node_id]
        ledger.expire(now)
        # The node decides by the same evaluator as placement, from its current claims.
        if not place(View.of([self.record(node_id, now)], here=node_id), TASK, now=now).ok:
            return False
        ttl = self.chance.expovariate(1.0 / STAY_S)
        try:
            ledger.grant(
                ClaimRequest(claim_id=str(number), holder="", uid=0, memory_mb=ACTOR_MB, ttl=max(ttl, 0.05)), (), now
            )
        except Denied:
            return False
        assert ledger.reserved_mb <= NODE_MB - RESERVE_MB, "over-committed"
        return True

    def run(self, way):
        """Starts actors at random times in a cluster that already has its normal load."""
        self.look(-VIEW_AGE_S)
        for number in range(int(SLOTS * LOAD)):
            self._ask(f"{number % NODES:032x}", -number - 1, 0.0)
        now, looked = 0.0, 0.0
        self.look(now)
        while self.first_tries < ACTORS:
            now += self.chance.expovariate(PER_SECOND)
            while looked + LOOK_S <= now:
                looked += LOOK_S
                for ledger in self.ledgers.values():
                    ledger.expire(looked)
                self.look(looked)
            self.claim(self.first_tries, now, way)
        return self.granted_first / self.first_tries


def test_nearly_all_are_granted_at_the_first_try_and_nothing_is_over_committed():
    shares = {way: Herd(7).run(way) for way in (Pick.TWO_CHOICES, Pick.BEST)}
    assert shares[Pick.TWO_CHOICES] >= 0.95
    assert shares[Pick.BEST] < shares[Pick.TWO_CHOICES]

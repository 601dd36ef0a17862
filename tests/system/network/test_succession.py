"""A replaced actor gives way, on real agents."""

import contextlib
import signal
import threading

import pytest


class Actors:
    """A service of one actor. `stopped`: the nodes of the actors that have stopped, in order."""

    def __init__(self, agents):
        self.agents, self.stopped = {agent.name: agent for agent in agents}, []

    def start(self, publish, node, require, **amounts):
        with self.agents[node].client() as shoal, shoal.reserve(node=node, require=require, **amounts) as claim:
            with shoal.published(publish, claim.claim_id, "-", claim_id=claim.claim_id):
                claim.lost.wait()
            self.stopped.append(node)

    @contextlib.contextmanager
    def supervised_from(self, node, avoid):
        """Yields the node of the first actor."""
        with self.agents[node].client() as shoal:
            with shoal.supervise("cart", count=1, start=self.start, memory="1MiB", avoid=avoid) as supervisor:
                yield supervisor.wait(45)[0].node
            with shoal.supervise("cart", count=0):
                pass

    def seen_from(self, node):
        with self.agents[node].client() as shoal:
            return [worker.node for worker in shoal.workers("cart") if worker.state == "ready"]


@pytest.fixture
def keyed(directory):
    """Only a cluster with a key lets a supervisor cancel claims on other nodes."""
    (directory / "key").write_text("c2hvYWwgdGVzdHMgdXNlIHRoaXMga2V5IG9mIDMyIGI=\n")
    (directory / "key").chmod(0o600)
    return {"key_file": str(directory / "key")}


def test_an_actor_whose_frozen_node_returns_is_stopped_and_its_successor_stays(agents, keyed, eventually):
    seed = agents("one", gossip=keyed).start().ready()
    actors = Actors(
        [seed, *(agents(name, gossip={**keyed, "seeds": [seed.address]}).start() for name in ("two", "three"))]
    )
    eventually(lambda: seed.living() == {"one", "two", "three"}, "a cluster")
    with actors.supervised_from("one", avoid="one") as first:
        actors.agents[first].send(signal.SIGSTOP)
        successor = eventually(lambda: set(actors.seen_from("one")) - {first}, "a successor")
        actors.agents[first].send(signal.SIGCONT)
        assert eventually(lambda: actors.stopped, "the end of the surplus") == [first]
        eventually(lambda: set(actors.seen_from("one")) == successor, "one actor")


@pytest.mark.root
@pytest.mark.long
def test_actor_started_in_the_minority_partition_is_stopped_after_the_partition_heals(
    spread_out, keyed, network, eventually
):
    actors = Actors(spread_out("one", "two", "three", gossip=keyed))
    actors.agents["three"].call("cordon")
    with actors.supervised_from("three", avoid="one") as first:
        actors.agents["three"].call("uncordon")
        network.cut(["three"], ["one", "two"])
        eventually(lambda: "three" in actors.seen_from("three"), "an actor on the smaller side")
        # The larger side gets a younger actor, which by age alone would be stopped.
        with actors.agents[first].client() as shoal:
            shoal.call("cancel", {"claim_id": shoal.workers("cart")[0].claim_id, "node": first})
        eventually(lambda: actors.stopped, "the end of the first actor")
        threading.Thread(target=actors.start, args=("cart", first, ""), kwargs={"memory": "1MiB"}, daemon=True).start()
        eventually(lambda: first in actors.seen_from("one"), "a younger actor")
        network.heal()
        assert eventually(lambda: actors.stopped[1:], "the end of the surplus") == ["three"]

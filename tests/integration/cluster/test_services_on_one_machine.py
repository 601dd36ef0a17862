"""Several services on one machine, as in containers, do not work on each other's news."""

import pytest
from shoal.agent import Config
from shoal.agent.daemon.agent import Agent
from shoal.gossip import ChangeKind
from shoal.gossip.values.effects import Changed


@pytest.mark.parametrize(
    ("is_embedded", "is_forgotten", "is_reviewed"), [(False, False, False), (False, True, True), (True, False, True)]
)
async def test_gpu_ownership_is_rechecked_only_when_a_local_peer_is_embedded_or_forgotten(
    nursery, eventually, is_embedded, is_forgotten, is_reviewed
):
    async def start(name, seeds=(), **options):
        gossip = {"bind": "127.0.0.1:0", "profile": "local", "seeds": list(seeds)}
        agent = Agent(Config.of({"node": {"name": name}, "gossip": gossip, "api": "none"}), **options)
        await nursery.start(agent.run)
        return agent

    one = await start("one")
    other = (
        await start("two", [one.parts.advertised_address_text], is_embedded=is_embedded)
    ).parts.node.identity.node_id
    await eventually(
        lambda: other.hex() in one._gpu_ownership._neighbours and not one._gpu_ownership._reconcile_requested.is_set()
    )
    member = None if is_forgotten else one.parts.node.member(other)
    for listener in one.parts.observer.listeners:
        listener(Changed(other, ChangeKind.SUSPECTED), member)
    assert one._gpu_ownership._reconcile_requested.is_set() == is_reviewed

"""The rules by which the agents of one machine agree on the owner of a GPU."""

import itertools

import pytest
from shoal.agent.node.gpu_owner.election import ClaimedGpuProcessTracker, GpuContender, preferred_other_owner
from shoal.agent.node.gpu_owner.neighbours import NeighbourAgent
from shoal.agent.node.gpu_owner.section import GpuOwnershipStatus, OwnershipPayload

SERVICE, OLDER, YOUNGER = (
    GpuContender(False, 9, "service"),
    GpuContender(True, 1, "older"),
    GpuContender(True, 2, "younger"),
)
STANDINGS = [{}, {"owns": True}, {"owns": True, "is_in_use": True}]


@pytest.mark.parametrize("agents", [(OLDER, YOUNGER), (SERVICE, OLDER), (SERVICE, OLDER, YOUNGER)])
def test_gpu_owner_election_converges_to_one_owner_from_any_state(agents):
    for standings in itertools.product(STANDINGS, repeat=len(agents)):
        state = [agent._replace(**standing) for agent, standing in zip(agents, standings, strict=True)]
        for _ in range(4):
            before = sum(each.owns for each in state)
            state = [
                me._replace(owns=not preferred_other_owner(me, [each for each in state if each != me])) for me in state
            ]
            assert sum(each.owns for each in state) <= max(1, before)
        owners, users = [each for each in state if each.owns], [each for each in state if each.is_in_use]
        if users:
            assert owners == users
        else:
            assert [each.is_embedded for each in owners] == [SERVICE not in agents]


def test_only_processes_started_during_a_claim_count_as_holding_the_gpu():
    processes = ClaimedGpuProcessTracker()
    processes.update_from_measurement({1}, is_claimed=False)
    processes.update_from_measurement({1, 2}, is_claimed=True)
    processes.update_from_measurement({1, 2, 3}, is_claimed=False)
    processes.update_from_measurement({1, 3, 4}, is_claimed=False)
    assert processes.pids == {3}


@pytest.mark.parametrize(
    ("is_embedded", "namespace", "beacons", "is_living", "has_ended"),
    [
        (True, "host", ["n"], False, False),
        (True, "host", [], True, True),
        (True, "container", [], True, False),
        (True, "container", [], False, True),
        (False, "host", [], False, False),
    ],
)
def test_embedded_agents_liveness_is_decided_by_its_socket_if_it_shares_the_namespace(
    is_embedded, namespace, beacons, is_living, has_ended
):
    neighbour = NeighbourAgent("n", 1, OwnershipPayload(is_embedded=is_embedded, namespace=namespace), is_living)
    neighbour.update_liveness("host", beacons, 5.0)
    assert neighbour.ended_at == (5.0 if has_ended else None)


def test_truncated_gpu_ownership_payload_decodes_without_a_machine_id():
    told = OwnershipPayload(
        ("a" * 32,), "machine", (GpuOwnershipStatus("key", True, True, 60),), True, "net:[1]", "/a.sock"
    )
    data = told.encode()
    assert OwnershipPayload.decode(data) == told
    assert not any(OwnershipPayload.decode(data[:size]).machine for size in range(len(data)))

"""The rules by which the agents of one machine share its CPUs and memory, and follow its service."""

import pytest
from shoal.agent.node.gpu_owner.machine_share import (
    AgentOnMachine,
    agents_sharing_capacity,
    find_system_agent_to_follow,
    sum_resources_claimed_via_other_agents,
    system_agents_to_obey,
)
from shoal.agent.node.gpu_owner.neighbours import NeighbourAgent
from shoal.agent.node.gpu_owner.section import OwnershipPayload, decode_node_record_fields
from shoal.agent.node.sections import LabelSource, SchedulePayload, encode_msgpack
from shoal.capabilities import NodeCapabilities
from shoal.placement.nodes.node_record import NodeRecord, NodeState, Schedulable
from shoal.placement.resources.usage import Usage

from tests.unit.agent.node.blocking import BlockingSchedule


def resident(name, *, granted=0, stated=None, cgroups="host", state=NodeState.ALIVE, **labels):
    """A name that begins with `service` is one. `granted`: MiB, of a machine with 1000."""
    told = OwnershipPayload(is_embedded=not name.startswith("service"), cgroups=cgroups)
    record = NodeCapabilities(labels={"hostname": "box", "cpu_count": 8, "ram_mb": 1000, **labels})
    usage = Usage(claimed=(("memory", granted), ("licence", 1)), foreign_mb=7)
    node = NodeRecord(node_id=name, addr=name, capabilities=record, usage=usage, state=state)
    return AgentOnMachine(
        NeighbourAgent(name, 1, told, state.is_living), node, {stated: LabelSource()} if stated else {}
    )


def subtracted(me, *others):
    return dict(sum_resources_claimed_via_other_agents(me, agents_sharing_capacity(me, others)).granted)


def test_agents_on_one_machine_subtract_each_others_claims_unless_both_are_system_agents():
    others = resident("app", granted=100), resident("service-2", granted=10)
    assert subtracted(resident("service"), *others) == {"memory": 100}
    assert subtracted(resident("me"), *others) == {"memory": 110}


@pytest.mark.parametrize(
    "apart", [{"stated": "ram_mb"}, {"stated": "cpu_count"}, {"stated": "hostname"}, {"hostname": "container"}]
)
def test_agents_with_overridden_hardware_or_another_hostname_do_not_share_accounting(apart):
    one, other = resident("one", granted=100, **apart), resident("other", granted=100)
    assert subtracted(one, other) == subtracted(other, one) == {}


def test_grants_of_a_dead_agent_or_of_this_agents_previous_run_are_not_subtracted():
    assert not subtracted(resident("me"), resident("me", granted=1), resident("app", granted=1, state=NodeState.DEAD))


@pytest.mark.parametrize(
    ("other", "amount"),
    [
        ({"granted": 800}, 0),
        ({"granted": 850}, 50),
        ({"granted": 150, "ram_limit_mb": 200, "cgroups": "other"}, 0),
        ({"granted": 150, "ram_limit_mb": 200, "cgroups": "mine"}, 150),
    ],
)
def test_agent_in_a_cgroup_loses_memory_only_to_claims_in_its_cgroup_or_on_a_full_machine(other, amount):
    me = resident("me", ram_limit_mb=200, cgroups="mine")
    assert subtracted(me, resident("service", **other)).get("memory", 0) == amount


def test_embedded_agent_follows_the_system_agent_on_its_host_even_if_that_agent_is_stopped():
    def follows(me, *others):
        node = find_system_agent_to_follow(me, system_agents_to_obey(me, others))
        return node and node.node_id

    me, stopped, running = resident("me"), resident("service-old", state=NodeState.LEFT), resident("service")
    assert follows(me, stopped, resident("app"), resident("service-2", hostname="other")) == "service-old"
    assert follows(me, stopped, running) == "service"
    assert follows(me, running, resident("service-2")) is None
    assert follows(resident("service-2"), running) is None
    assert follows(resident("simulated", stated="hostname"), running) is None


def test_embedded_agent_stays_cordoned_after_the_system_agents_drain_ends():
    sent = []
    schedule = BlockingSchedule(None, lambda data: sent.append(SchedulePayload.decode(data)))
    schedule.change(Schedulable.CORDONED, weight=50)
    for of_service in (Schedulable.CORDONED, Schedulable.DRAINING, Schedulable.YES):
        schedule.adopt_system_agent_schedule(SchedulePayload(of_service))
    assert [(each.schedulable, each.weight) for each in sent] == [("cordoned", 50), ("draining", 50), ("cordoned", 50)]


@pytest.mark.parametrize(
    ("section", "users"),
    [
        (OwnershipPayload().encode(), ["ann", "bob", "root"]),
        (OwnershipPayload(is_embedded=True, socket="/s").encode(), ["ann", "bob", "root"]),
        (OwnershipPayload(is_embedded=True, socket="/s", sole_user="ann").encode(), ["ann", "root"]),
        (encode_msgpack([[], "machine", [], True, "net:[1]", ""]), []),  # of release 0.5
    ],
)
def test_ownership_payload_determines_which_users_jobs_the_node_runs(section, users):
    node = NodeRecord(node_id="n", **decode_node_record_fields(section))
    assert list(filter(node.runs_jobs_of, ["ann", "bob", "root"])) == users
    assert node.runs_jobs_of(None)

"""Agents that share a machine's GPUs: services, and programs that embed an agent."""

import os
import signal
import uuid

import pytest

pytestmark = pytest.mark.needs("cc")


def about_gpus(report):
    return " ".join(each["what"] for each in report["findings"] if each["check"] == "gpus")


def test_gpu_claims_of_an_embedded_agent_are_forwarded_to_the_system_agent(machine, eventually, throughout):
    machine.service()
    app, shoal = machine.program("app"), machine.shoal
    assert app("(held := (block := agent.hold('w', gpus=0.5)).__enter__()).node") == "box"
    assert app("keep(agent.reserve(cpus=0.1, node='app')).node") == "app"
    assert "box owns 1" in about_gpus(app("agent.call('doctor')"))
    eventually(lambda: shoal.show("app").labels["gpu_count"] == 1 and machine.offering() == ["box"])
    eventually(lambda: "leaves its GPUs to another agent" in str(shoal.explain(gpus=2, node="app").asked))

    with shoal.reserve(gpus=0.5, node="app", requirement="app=app,gpu_nvidia") as claim:
        assert (claim.node, claim.gpu_uuids) == ("box", [machine.uuid])
        assert not app("agent.call('claim', {'claim_id': 'third', 'gpus': 0.5})['granted']")
    eventually(lambda: len(shoal.call("claims", {"node": "box"})["claims"]) == 1)
    about = {"claim_id": "named", "node": "app"}
    assert shoal.call("claim", about | {"gpus": 0.5, "requirement": "app=app"})["name"] == "box"
    assert shoal.call("renew", about)["name"] == "box"
    assert shoal.call("release", about)["released"]

    app("keep(agent.published('actor', 'a', 'handle', claim_id='w'))")
    app("keep(agent.published('actor', 'b', 'handle', claim_id='unknown'))")
    eventually(lambda: [worker.instance for worker in shoal.workers("actor")] == ["a"])
    throughout(1, lambda: app("len(agent.workers('actor'))"))
    worker = shoal.workers("actor")[0]
    shoal.call("cancel", {"claim_id": worker.claim_id, "node": worker.node_id})  # as a supervisor does
    eventually(lambda: not shoal.workers("actor"))
    assert app("held.lost.wait(10) and held.grace_left_s") > 10
    assert [claim["stopping"] for claim in shoal.claims("box")] == [app("held.lost_reason")]
    app("block.__exit__(None, None, None)")
    assert not shoal.call("claims", {"node": "box"})["claims"]


@pytest.mark.root
@pytest.mark.parametrize("first", ["service", "program"])
def test_embedded_agent_finds_the_system_agent_despite_a_containers_boot_id(machine, directory, eventually, first):
    (directory / "boot_id").write_text(f"{uuid.uuid4()}\n")
    script = 'mount --bind "$0" /proc/sys/kernel/random/boot_id && exec "$@"'
    if first == "service":
        machine.service()
    app = machine.program("app", under=["unshare", "--mount", "sh", "-c", script, directory / "boot_id"])
    if first == "program":
        eventually(lambda: machine.offering() == ["app"])
        machine.service()
    eventually(lambda: machine.offering() == ["box"] and "box owns 1" in about_gpus(app("agent.call('doctor')")))


def test_actor_on_an_embedded_agent_is_supervised_with_a_gpu_of_the_system_agent(machine, eventually):
    machine.service()
    app, shoal, nodes = machine.program("app"), machine.shoal, []
    app("keep(agent.published('tiny', 'a', 'handle'))")
    eventually(lambda: shoal.call("place", {"task": {"requirement": "runtime(tiny)"}, "gpus": 1})["ok"])
    with shoal.reserve(gpus=1, requirement="runtime(tiny),gpu_nvidia") as claim:
        assert claim.node == "box"
    assert not shoal.call("reserve", {"claim_id": "c", "gpus": 1, "requirement": "node.name!=box"})["ok"]

    def start(publish, **wanted):
        nodes.append(wanted.get("node"))
        with machine.desk.client() as own, own.reserve(wait=True, handover="secret", **wanted) as claim:
            app(f"keep(agent.keep([{dict(claim)}], handover='secret'))")
            app(f"keep(agent.published({publish!r}, {claim.claim_id!r}, 'handle', claim_id={claim.claim_id!r}))")

    with shoal.supervise("actor", count=1, start=start, require="runtime(tiny)", gpus=1, grace=1) as supervisor:
        supervisor.wait(30)
        (first,) = shoal.workers("actor")
        assert shoal.show(nodes[0]).name == first.node == "app"
        shoal.call("cancel", {"claim_id": first.claim_id, "node": first.node_id})
        eventually(lambda: [worker.claim_id != first.claim_id for worker in shoal.workers("actor")] == [True])


def test_embedded_agent_hands_its_gpu_to_a_new_system_agent_once_the_gpu_is_unused(machine, eventually, throughout):
    app = machine.program("app")
    assert app("(claim := keep(agent.hold('w', gpus=1))).node") == "app"
    machine.computes(os.getpid())
    box = machine.service()
    assert not box.call("claim", {"claim_id": "early", "gpus": 1})["granted"]
    eventually(lambda: "box" in machine.desk.living() and machine.offering() == ["app"])
    assert app("agent.call('renew', {'claim_id': 'w'})['name']") == "app"
    app("stack.close()")
    throughout(1.5, lambda: machine.offering() == ["app"])
    machine.computes()
    app("agent.call('gpus')")  # measures now
    eventually(lambda: machine.offering() == ["box"])
    assert app("keep(agent.reserve(gpus=1, node='app', wait=20)).node") == "box"


def test_embedded_agent_takes_over_a_gpu_after_the_owning_agent_and_its_processes_exit(machine, eventually, throughout):
    first = machine.program("first")
    first("keep(agent.hold('w', gpus=1))")
    second = machine.program("second")
    assert second("agent.call('gpus', {'node': 'second'})['gpus']") == []
    machine.computes(os.getpid())
    first.kill()
    eventually(lambda: "first" not in machine.desk.living())
    throughout(1.5, lambda: not machine.offering())
    machine.computes()
    with machine.shoal.reserve(gpus=1, wait=30) as claim:
        assert claim.node == "second"


@pytest.mark.long
def test_restarted_program_can_claim_the_gpu_of_its_killed_predecessor_at_once(machine):
    for name in ("first", "second", "third"):
        app = machine.program(name)
        assert app("keep(agent.hold('w', gpus=1)).node") == name
        app.kill()
        app.wait()


@pytest.mark.long
def test_embedded_agents_that_start_together_grant_a_shared_gpu_only_once(machine, eventually):
    programs = [machine.program(f"app{number}") for number in range(4)]
    claim = "agent.call('claim', {'claim_id': agent.token[0], 'gpus': 1})['granted']"
    assert sum(program(claim) for program in programs) == 1
    eventually(lambda: len(machine.offering()) == 1)


@pytest.mark.long
def test_second_agent_takes_over_a_killed_agents_gpu_only_after_the_leases_expire(machine, eventually, throughout):
    first = machine.program("first")
    first("1")
    assert machine.program("second")("agent.call('claim', {'claim_id': 'w', 'gpus': 1, 'ttl_s': 8})['name']") == "first"
    throughout(1, lambda: "second" not in machine.offering())
    first.send_signal(signal.SIGSTOP)
    eventually(lambda: "first" not in machine.desk.states())
    first.kill()
    throughout(5, lambda: not machine.offering())
    eventually(lambda: machine.offering() == ["second"])


def test_embedded_agent_grants_a_reserved_gpu_only_on_explicit_request(machine, eventually):
    box, shoal = machine.service(reserve={"gpus": [0]}), machine.shoal
    eventually(lambda: shoal.find("gpu_nvidia"))
    app = machine.program("app")
    eventually(lambda: [gpu["state"] for gpu in app("agent.call('gpus', {'node': 'app'})['gpus']")] == ["reserved"])
    eventually(lambda: len(machine.offering()) == 2 and len(box.client().find("gpu_nvidia")) == 2)
    assert not box.call("reserve", {"claim_id": "any", "gpus": 1})["ok"]
    assert shoal.call("reserve", {"claim_id": "any", "gpus": 1})["verdict"] == "infeasible"
    assert app("keep(agent.hold('w', gpus=0.1)).node") == "app"
    for naming in ({"node": "app"}, {"require": "node.name=app"}):
        with shoal.reserve(gpus=0.1, **naming) as claim:
            assert claim.node == "app"
    assert shoal.claim("direct", node=shoal.show("app"), gpus=0.1, requirement="app=app").node == "app"
    assert box.call("reserve", {"claim_id": "named", "gpus": 0.1, "node": "app"})["ok"]
    app("stack.close()")
    assert shoal.release("direct", node="app")
    assert box.call("release", {"claim_id": "named", "node": "app"})["released"]
    by_uuid = {"claim_id": "uuid", "gpus": [machine.uuid], "task": {"memory_request_mb": 1}}
    assert shoal.call("place_claim", by_uuid)["claim"]["name"] == "app"
    assert machine.uuid not in about_gpus(machine.desk.call("doctor"))


def test_gpu_shared_by_two_system_agents_or_two_clusters_only_causes_warnings(machine, eventually, capfd):
    box = machine.service()
    machine.service("twin")
    assert machine.program("app", cluster="other", seeds=[])("keep(agent.hold('w', gpus=1)).node") == "app"
    assert "gpu.other_cluster" in capfd.readouterr().err
    eventually(lambda: machine.offering() == ["box", "twin"])
    # The doctor leaves out a node that answers late.
    eventually(lambda: f"each of box, twin offers {machine.uuid}" in about_gpus(machine.desk.call("doctor")))
    assert "another cluster" in about_gpus(box.call("doctor"))


def test_doctor_warns_of_a_gpu_that_the_system_agents_of_two_clusters_offer(machine, agents, eventually):
    box = machine.service()
    assert machine.uuid not in about_gpus(box.call("doctor"))
    other = agents("other", detect={"enabled": True}).start(**machine.driver.environment).ready()
    warning = f"an agent of another cluster on this machine may also grant {machine.uuid}"
    eventually(lambda: [about_gpus(agent.call("doctor")) for agent in (box, other)] == [warning] * 2, "both warnings")
    other.stop()
    machine.service("twin")
    eventually(lambda: machine.offering() == ["box", "twin"])
    eventually(lambda: "another cluster" not in about_gpus(box.call("doctor")), "no stranger on the machine")


def test_unhealthy_worker_of_an_embedded_agent_loses_its_gpu_claim_at_the_system_agent(machine):
    machine.service()
    app = machine.program("app")
    assert app("(held := keep(agent.hold('w', gpus=0.5))).node") == "box"
    app("keep(agent.published('actor', 'a', 'handle', claim_id='w', health=bool, health_time=1))")
    assert app("held.lost.wait(30)")
    assert [claim["cancelled"] for claim in machine.shoal.claims("box")] == [True]

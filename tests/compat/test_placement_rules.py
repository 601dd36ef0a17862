"""An agent or job queue from before 0.15 never drops a placement rule in silence."""

import json

import pytest
import scene
import trio
from installation import Installation
from job_processes import kill_all
from releases import TODAY
from shoal.agent import aio, submit
from shoal.agent.errors import BadArgument

OLD = "4f49efde"
ADVICE = "the agent of this node has the older release 0.14.0; upgrade it to 0.15.0 for"
APART = {"anti_affinity": {"label": "zone"}}


def test_placement_rule_flags_fail_with_an_upgrade_hint_on_an_older_agent(agent_of):
    lines = {f"{query} --cpus 1 --spread zone --same zone": "--same" for query in ("find", "place", "explain")}
    for flag in ("--same", "--spread", "--anti-affinity", "--prefer"):
        lines[f"claim --anywhere --cpus 1 --copies 2 {flag} zone"] = flag
        lines |= {f"{job} --copies 2 {flag} zone -- true": flag for job in ("exec", "submit")}
    lines["supervise web --count 2 --spread zone -- true"] = "--spread"
    for (line, flag), outcome in zip(lines.items(), scene.run(TODAY, agent_of(OLD), [*lines], "table"), strict=True):
        assert (outcome["code"], outcome["err"]) == (2, f"shoal: {ADVICE} {flag}\n"), line


def test_placement_rule_options_raise_with_an_upgrade_hint_on_an_older_agent(agent_of, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    with pytest.raises(BadArgument, match=f"{ADVICE} --anti-affinity"):
        submit(["true"], copies=2, options=APART, socket_path=agent_of(OLD).socket)
    with (
        agent_of(OLD).client() as shoal,
        pytest.raises(BadArgument, match=f"{ADVICE} --same"),
        shoal.reserve_group(2, cpus=1, options={"same": "zone"}),
    ):
        pass


def test_client_warns_when_an_older_agent_grants_a_group_but_ignores_anti_affinity(agent_of):
    async def async_warnings():
        async with aio.Client(str(agent_of(OLD).socket)) as shoal, shoal.reserve_group(2, cpus=1, options=APART) as got:
            return got[0].warnings

    with agent_of(OLD).client() as shoal:
        with shoal.reserve_group(2, cpus=1, options=APART) as claims:
            assert "0.14.0, which ignores anti_affinity among the copies" in claims[1].warnings[0]
        assert trio.run(async_warnings) == claims[0].warnings
        with shoal.reserve_group(2, cpus=1, options={"avoid": ["plain"]}) as claims:
            assert not claims[0].warnings
        with shoal.reserve(cpus=1, options={"prefer": [{"requirement": "zone=east"}]}) as claim:
            assert (claim.node, bool(claim.warnings)) == ("plain", False)


def test_older_job_queue_obeys_the_anti_affinity_of_a_job_stored_by_the_current_release(
    agents, directory, eventually, request
):
    new, old = scene.start(agents, directory, new=(TODAY, scene.GPU_BOX), old=(OLD, scene.GPU_BOX | {"zone": "east"}))
    assert old.call("claim", {"claim_id": "busy", "gpus": 2, "ttl_s": 600})["granted"]
    request.addfinalizer(lambda: kill_all(directory / "home"))
    site = Installation(directory)
    site.install(TODAY)
    site.shoal(new, "submit", "--gpus", "1", "--copies", "2", "--anti-affinity", "zone", "--", "true")
    site.end_queue(new)
    eventually(lambda: not new.call("claims", {"all": True})["waiters"], "the end of the first queue's request")

    site.install(OLD)
    site.shoal(new, "jobs")
    assert site.queue_release(new) == "0.14.0"
    eventually(lambda: new.call("claims", {"all": True})["waiters"], "a wait, although one node has room for both")
    old.call("release", {"claim_id": "busy"})
    site.shoal(new, "wait", "--job", "1")
    (task,) = json.loads(site.shoal(new, "jobs", "-o", "json"))["jobs"]
    assert sorted(task["node"].split(",")) == ["new", "old"]

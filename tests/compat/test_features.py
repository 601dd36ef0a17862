"""A feature that a node's release lacks leaves that node out, or is refused with the reason."""

import pytest
import scene
from releases import TODAY
from shoal.agent.errors import BadArgument, Refused
from shoal.capabilities.record.release_features import lacks_feature


@pytest.mark.parametrize(
    ("version", "is_lacking"),
    [("0.3.0", True), ("0.3.9+lab", True), ("0.4.0", False), ("0.10.0", False), ("1.0.0", False), ("", False)],
)
def test_versions_are_compared_as_numbers(version, is_lacking):
    assert lacks_feature(version, "extend") is is_lacking


def test_jobs_skip_a_node_whose_release_lacks_a_needed_feature(agents, directory):
    new, old = scene.start(agents, directory, new=(TODAY, scene.GPU_BOX), old=("78ccd073", scene.GPU_BOX))
    both, named, submitted, left_out = scene.run(
        TODAY,
        new,
        [
            "exec --gpus 2 --copies 2 --distributed -- true",
            "exec --on old --distributed -- true",
            "submit --on old -- true",
            "exec --gpus 1 --copies 2 --strategy spread --distributed -- sh -c 'echo $SHOAL_NODE $MASTER_PORT >>ports'",
        ],
        "table",
    )
    for outcome, feature in ((both, "--distributed"), (named, "--distributed"), (submitted, "shoal submit")):
        assert outcome["code"] == 3
        assert f"its agent has the older release 0.2.0; upgrade it to 0.3.0 for {feature}" in outcome["err"]
    assert "node.id" not in named["err"]
    assert left_out["code"] == 0, left_out["err"]
    ((node, port),) = {tuple(line.split()) for line in (directory / "ports").read_text().splitlines()}
    assert (node, port.isdigit()) == ("new", True)
    assert "claim.granted" not in old.output()


def test_submit_asks_for_an_upgrade_when_the_local_agent_lacks_a_needed_feature(agent_of, tmp_path):
    (tmp_path / "job.sh").write_text("#!/bin/sh\n#SBATCH --time=10 --signal=USR1@60\ntrue\n")
    (outcome,) = scene.run(TODAY, agent_of("9aaedb20"), [f"submit -- {tmp_path}/job.sh"], "table")
    assert outcome["code"] == 5
    assert "the agent of this node has the older release 0.3.0; upgrade it to 0.4.0 for --signal" in outcome["err"]


def test_max_time_is_enforced_and_extend_is_refused_in_a_cluster_with_release_0_3(agents, directory, eventually):
    old = scene.make(agents, directory, "old", "9aaedb20", scene.GPU_BOX).start().ready()
    new = scene.make(agents, directory, "new", TODAY, scene.GPU_BOX, seed=old)
    new.config.write_text(new.config.read_text() + '[claims]\nmax_time = "2h"\n')
    new.start().ready()
    asked = (old, {"gpus": 2}), (new, {"gpus": 2, "options": {"time_s": 60}})
    eventually(lambda: all(len(each.call("find", args)["nodes"]) == 2 for each, args in asked), "both nodes")

    def is_refused_for_its_time():
        refused = old.call("reserve", {"claim_id": "a", "node": "new", "gpus": 1, "wait_s": 0.5})
        assert not refused["ok"]
        return "new: takes only work with a --time of at most 2h" in refused["reason"]

    eventually(is_refused_for_its_time, "the node's reason")  # on a busy machine, the wait can end before it arrives
    assert old.call("reserve", {"claim_id": "a", "node": "new", "gpus": 1, "time_s": 7200, "grace_s": 30})["ok"]

    terms = {"time_s": 600, "handover": "secret", "extendable": True}
    assert new.call("reserve", {"claim_id": "b", "node": "old", "gpus": 1, **terms})["claims"][0]["time_s"] is None
    with pytest.raises(Refused, match=r"old: its agent has the older release 0\.3\.0; .* for shoal extend"):
        new.call("extend", {"claim_id": "b", "by_s": 60})
    explained, fitting = scene.run(TODAY, new, ["explain --gpus 1 new", "explain --gpus 1 --time 1h new"], "table")
    assert (explained["code"], "--time of at most 2h" in explained["out"], fitting["code"]) == (6, True, 0)


def test_find_pick_spread_on_an_older_agent_fails_with_the_required_release(agent_of):
    (outcome,) = scene.run(TODAY, agent_of("2a01ce46"), ["find --pick spread"], "table")
    assert outcome["code"] == 2
    assert "find with the pick spread needs release 0.7.0, but the agent has 0.6.0" in outcome["err"]


def test_older_agent_rejects_the_health_and_stable_arguments_with_an_upgrade_hint(agent_of):
    with agent_of("3e5c7697").client() as shoal:
        with (
            pytest.raises(BadArgument, match="does not know health=") as health,
            shoal.published("a", "b", "c", health=bool),
        ):
            pass
        with pytest.raises(BadArgument, match="does not know stable=") as stable:
            shoal.workers("a", key="k", stable=True)
        assert (health.value.hint, stable.value.hint) == ("upgrade the agent",) * 2
        assert shoal.workers("a", key="k") == ()

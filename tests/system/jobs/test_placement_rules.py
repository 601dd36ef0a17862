"""Jobs obey the placement rules, and their commands say what a rule has caused."""

import json


def test_job_blocked_by_anti_affinity_waits_and_names_the_label_in_its_reason(lab, eventually):
    assert lab.away.call("claim", {"claim_id": "busy", "gpus": 2, "ttl_s": 600, "time_s": 600})["granted"]
    rule = "--anti-affinity", "node.name"
    job = lab.run("--gpus", "1", "--copies", "2", *rule, "--", "true", command="submit")[1].strip()

    def task():
        return json.loads(lab.run(job, "-o", "json", command="jobs")[1])["jobs"][0]

    waiting = eventually(lambda: (found := task())["starts_within_s"] and found, "an estimate")
    assert "node.name" in waiting["reason"]
    assert waiting["options"] == {"anti_affinity": {"label": "node.name"}}
    lab.away.call("release", {"claim_id": "busy"})
    assert lab.run("--job", job, command="wait")[0] == 0
    assert sorted(task()["node"].split(",")) == ["away", "home"]
    assert " ".join(rule).encode() in lab.run(job, command="jobs")[1]


def test_job_that_cannot_be_spread_evenly_runs_with_one_warning(lab):
    assert lab.away.call("claim", {"claim_id": "busy", "cpus": 16, "ttl_s": 600})["granted"]
    words = "--cpus", "1", "--copies", "2", "--spread", "node.name", "--", "true"
    code, _, err = lab.run(*words)
    (warning,) = err.splitlines()
    assert (code, b"spread" in warning) == (0, True)
    job = lab.run(*words, command="submit")[1].strip()
    assert lab.run("--job", job, command="wait")[0] == 0
    assert warning.removeprefix(b"warning: ") in lab.run(command="jobs")[1]
    lab.away.call("release", {"claim_id": "busy"})

"""The nodes that a Slurm script's `--constraint`, `--nodelist` and `--exclude` leave it."""

from types import SimpleNamespace

import pytest
from shoal.agent.errors import Refused, UsageError
from shoal.agent.jobs.claiming.agent_client import JobClient
from shoal.agent.jobs.model.options import JobOptions
from shoal.agent.jobs.preparing.submission import build_submission
from shoal.capabilities import DeviceGroup, NodeCapabilities, parse_requirement
from shoal.capabilities.record.release_features import FEATURES

COMPUTE = {"tesla-v100-pcie-32gb": 700, "tesla-t4": 705, "a100-sxm4-80gb": 800, "a100-pcie-40gb": 800}


def machine(*models, **labels):
    gpus = [DeviceGroup(kind="gpu", vendor="nvidia", model=model, compute=COMPUTE[model]) for model in models]
    return NodeCapabilities(labels | ({"gpu_count": len(gpus)} if gpus else {}), gpus)


NODES = {
    "old.lab.example.org": machine(ivb=True, ssd=True, hsw=False),
    "new": machine(hsw=True, cpu_feature_avx512=True, hostname="rack7.lab.example.org"),
    "volta": machine("tesla-v100-pcie-32gb", hsw=True, ssd=True),
    "ampere": machine("a100-sxm4-80gb"),
    "mixed": machine("a100-pcie-40gb", "tesla-t4"),
}


class Cluster:
    def members(self, *_requirement, **_options):
        return [
            SimpleNamespace(name=name, only_for=None, node_id="", capabilities=have, get=have.labels.get)
            for name, have in NODES.items()
        ]

    def missing_node_names(self):
        return []


@pytest.fixture
def submit(tmp_path):
    def submit(line, **options):
        (tmp_path / "job.sh").write_text(f"#!/bin/sh\n#SBATCH {line}\n")
        return build_submission(Cluster(), JobOptions(command=["./job.sh"], cwd=str(tmp_path), **options))

    return submit


def nodes_of(submission):
    request = submission.batch.spec.request
    requirement = parse_requirement(request.get("requirement", ""))
    return {
        name.partition(".")[0]
        for name, have in NODES.items()
        if have.satisfies(requirement)
        if request.get("node", name) == name and name not in request.get("options", {}).get("avoid", ())
    }


@pytest.mark.parametrize(
    ("line", "nodes"),
    [
        ("-C hsw", "new volta"),
        ("-C gpu", "volta ampere mixed"),
        ("-C V100|P100", "volta"),
        ("-C [ivb|hsw]", "old new volta"),
        ("-C hsw&ssd", "volta"),
        ("-C hsw,gpu*1", "volta"),
        ("-C ivb|hsw&ssd", "old volta"),
        ("-C a100|hsw&ssd", "volta"),
        ("-C a100|(hsw&ssd)", "volta ampere mixed"),
        ("-C a100&80gb&gpu", "ampere"),
        ("-C turing|ada", "mixed"),
        ("--gres=gpu:volta:1", "volta"),
        ("-C nvidia -G Ampere:1", "ampere mixed"),
        ("-C AVX512", "new"),
        ("-C a100|v100 --gres=gpu:a100:1", "ampere mixed"),
        ("-C hsw -x volta", "new"),
        ("-x old,RACK7,volta.lab.example.org", "ampere mixed"),
        ("-x new.elsewhere.org,old.elsewhere.org", "old volta ampere mixed"),
        ("-w old", "old"),
        ("-w rack7.lab.example.org", "new"),
    ],
)
def test_script_may_run_on_exactly_these_nodes(submit, line, nodes):
    assert nodes_of(submit(line)) == set(nodes.split())


def test_gpu_type_in_a_constraint_selects_the_gpu_and_not_only_the_node(submit):
    assert submit("-C t4 -G 1").batch.spec.request["requirement"] == "gpu[model in (tesla-t4)]"


def test_copies_share_one_feature_of_a_bracket(submit):
    assert nodes_of(submit("-N 2 -C [ivb|hsw]", copies=2)) == {"new", "volta"}


@pytest.mark.parametrize("constraint", ["knl", "ivb&hsw", "a100&t4", "a10", "[ivb*1&gpu*1]", "ram_mb>=1"])
def test_constraint_that_no_node_satisfies_is_refused(submit, constraint):
    with pytest.raises(UsageError, match=r"line 2 of \./job\.sh: no node satisfies --constraint="):
        submit(f"-C '{constraint}'")


def test_constraint_does_not_excuse_an_unknown_node(submit):
    with pytest.raises(UsageError, match="--nodelist names nowhere"):
        submit("-C hsw -w nowhere")


def test_older_agent_is_named_as_the_cause(monkeypatch):
    monkeypatch.setitem(FEATURES, "later", ("99.0.0", "--later"))
    agent = SimpleNamespace(hello=lambda: {"version": "0.19.0"})
    with pytest.raises(Refused, match=r"your agent has the older release 0\.19\.0; upgrade it to 99\.0\.0"):
        JobClient.dry_run_request(agent, {"features": ["submit", "later"]})

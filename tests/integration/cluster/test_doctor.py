"""The doctor of a real agent that receives packets from other clusters, or runs under a unit's limit."""

import pytest
from shoal.agent import Config
from shoal.agent.cluster import doctor
from shoal.agent.cluster.doctor import OK, PROBLEM, run_checks
from shoal.agent.embedding.embed import open_agent
from shoal.capabilities import survey
from shoal.capabilities.probes.host import cgroup
from shoal.gossip import key_text
from shoal.gossip.values.address import address_text

OURS, THEIRS = (key_text(bytes([number]) * 32) for number in (1, 2))


@pytest.fixture
def config(tmp_path):
    """Makes the configuration of an agent without hardware detection. `key` is written to a key file."""

    def config(name, key=None, **gossip):
        if key is not None:
            file = tmp_path / f"{name}.key"
            file.write_text(f"{key}\n")
            file.chmod(0o600)
            gossip["key_file"] = str(file)
        return Config.of(
            {
                "node": {"name": name, "leave_on_stop": False},
                "gossip": {"bind": "127.0.0.1:0", "profile": "local", **gossip},
                "api": {"socket": str(tmp_path / f"{name}.sock")},
                "detect": {"enabled": False},
            }
        )

    return config


async def told(agent):
    """Returns the doctor's finding about packets."""
    findings = {finding.check: finding for finding in run_checks(await agent._agent.handle.collect_doctor_facts())}
    return findings["packets"]


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        ({}, {"cluster": "reef"}),
        ({"key": OURS}, {"key": THEIRS}),
        ({"key": OURS}, {}),
        ({}, {"key": THEIRS}),
    ],
    ids=["another cluster", "another key", "no key", "a key where we have none"],
)
async def test_refused_packets_are_reported_with_address_and_likely_reason(
    config, eventually, monkeypatch, ours, theirs
):
    # The other agent tries once a second. Unit tests of the doctor check the real limit.
    monkeypatch.setattr(doctor, "MIN_SECONDS_WITH_REFUSALS", 2)
    async with open_agent(config("one", **ours)) as one:
        seeds = [address_text(one.address)]
        async with open_agent(config("two", seeds=seeds, **theirs)):
            node = one._agent.parts.node
            await eventually(lambda: node.refused_seconds(0.0) >= doctor.MIN_SECONDS_WITH_REFUSALS, within=30)
            packets = await told(one)
    assert packets.level == PROBLEM
    assert "packets were refused within" in packets.what
    assert "last from 127.0.0.1:" in packets.what
    assert "another key, no key, or another cluster name" in packets.todo


async def test_doctor_reports_isolated_cpus_and_suggests_a_reserve_cpus_value(monkeypatch, tmp_path):
    cpus = frozenset(range(8))
    monkeypatch.setattr(
        "shoal.agent.daemon.doctor_collector.cpu_sets", lambda: survey.CpuSets(cpus, cpus, frozenset({5, 6, 7}))
    )
    monkeypatch.setattr(survey, "PROBES", {})
    settings = {"gossip": {"bind": "127.0.0.1:0"}, "api": {"socket": str(tmp_path / "api.sock")}}
    async with open_agent(Config.of({**settings, "labels": {"cpu_count": 8}, "reserve": {"cpus": 1}})) as agent:
        findings = run_checks(await agent._agent.handle.collect_doctor_facts())
    (remark,) = (finding for finding in findings if finding.check == "cpus")
    assert "isolated CPUs 5-7" in remark.what
    assert "reserve.cpus = 3 " in remark.todo


async def test_doctor_reports_the_systemd_memory_limit_without_failing_a_check(monkeypatch, tmp_path):
    limit = cgroup.MemoryLimit(64 << 20, "/sys/fs/cgroup/system.slice/shoal.service/memory.max", 2)
    monkeypatch.setattr(cgroup, "memory_limits", lambda *_: [limit])
    monkeypatch.setattr(survey, "PROBES", {"memory": survey.PROBES["memory"]})
    settings = {"gossip": {"bind": "127.0.0.1:0"}, "api": {"socket": str(tmp_path / "api.sock")}}
    async with open_agent(Config.of(settings)) as agent:
        findings = run_checks(await agent._agent.handle.collect_doctor_facts())
    (remark,) = (finding for finding in findings if "shoal.service: MemoryMax=64M" in finding.what)
    assert (remark.check, remark.level) == ("detection", OK)

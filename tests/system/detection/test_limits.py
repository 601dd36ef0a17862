"""Detection inside a real control group finds the limits of the group and of its parents."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.root, pytest.mark.skipif(sys.platform != "linux", reason="control groups are Linux's")]

ROOT = Path("/sys/fs/cgroup")
MIB = 1024 * 1024
CODE = """
import json
from shoal.capabilities.survey import detect, sample_vitals
found = detect()
keys = ("cpu_count", "cpu_usable_milli", "ram_mb", "ram_limit_mb", "ram_limited")
labels = {key: found.record.get(key) for key in keys}
sampled = sample_vitals()["ram_available_mb"]
print(json.dumps(labels | {"available": found.vitals["ram_available_mb"], "sampled": sampled}))
"""


def write(path, value):
    try:
        path.write_text(f"{value}\n")
    except OSError as error:
        pytest.skip(f"{path} cannot be written: {error}")


@pytest.fixture
def groups():
    """Makes a group with a child for each controller. The child gets the processes, the parent has the limits."""
    if os.geteuid() != 0:
        pytest.skip("only root may make control groups")
    unified = (ROOT / "cgroup.controllers").exists()
    parents = {
        name: (ROOT if unified else ROOT / name) / f"shoal-test-{os.getpid()}" for name in ("memory", "cpu", "cpuset")
    }
    made = []
    try:
        for parent in dict.fromkeys(parents.values()):
            for path in (parent, parent / "child"):
                try:
                    path.mkdir()
                except OSError as error:
                    pytest.skip(f"no control group can be made here: {error}")
                made.append(path)
                if unified and path == parent:
                    write(ROOT / "cgroup.subtree_control", "+memory +cpu +cpuset")
        yield parents, unified
    finally:
        for path in reversed(made):
            path.rmdir()


def entering(parents):
    """Returns the commands with which a shell enters the child groups."""
    return " ".join(f"echo $$ > {parent}/child/cgroup.procs;" for parent in dict.fromkeys(parents.values()))


def detected_in(parents):
    """Returns what a process in the child groups detects. A shell enters the groups, then executes Python."""
    command = ["/bin/sh", "-c", f'{entering(parents)} exec "$0" -c "$1"', sys.executable, CODE]
    return json.loads(subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stdout)


def test_detection_finds_the_cpu_and_memory_limits_of_the_parent_cgroup(groups):
    parents, unified = groups
    write(parents["memory"] / ("memory.max" if unified else "memory.limit_in_bytes"), 300 * MIB)
    if unified:
        write(parents["cpu"] / "cpu.max", "70000 100000")
    else:
        write(parents["cpu"] / "cpu.cfs_quota_us", 70000)
        for path in (parents["cpuset"], parents["cpuset"] / "child"):
            write(path / "cpuset.mems", "0")
            write(path / "cpuset.cpus", "0")
    found = detected_in(parents)
    assert (found["ram_limit_mb"], found["ram_limited"]) == (300, True)
    assert found["cpu_usable_milli"] == 700
    assert found["ram_mb"] > 300
    assert 0 < found["available"] <= 300
    assert 0 < found["sampled"] <= 300
    if unified:
        write(parents["cpu"] / "cpu.max", "max")
        write(parents["cpuset"] / "cpuset.cpus", "0")
    else:
        write(parents["cpu"] / "cpu.cfs_quota_us", -1)
    assert detected_in(parents)["cpu_usable_milli"] == 1000


@pytest.mark.long
def test_running_agent_detects_changed_cgroup_limits_and_keeps_its_claims(groups, agents, eventually):
    parents, unified = groups
    del parents["cpuset"]

    def resize(cpus, mb):
        write(parents["memory"] / ("memory.max" if unified else "memory.limit_in_bytes"), mb * MIB)
        write(parents["cpu"] / ("cpu.max" if unified else "cpu.cfs_quota_us"), int(cpus * 100_000))

    def size():
        node = agent.call("show")["node"]
        return node["labels"]["cpu_usable_milli"], node["labels"]["ram_limit_mb"], node["vitals"]["ram_available_mb"]

    resize(1, 1000)
    agent = agents("box", detect={"enabled": True, "labels_dir": "", "probes_dir": ""})
    agent.within = "/bin/sh", "-c", f'{entering(parents)} exec "$@"', "sh"
    agent.start().ready()
    assert agent.call("claim", {"claim_id": "before", "cpus": 1, "ttl_s": 600})["granted"]
    resize(0.5, 400)
    eventually(lambda: size()[:2] == (500, 400) and size()[2] < 400, "the new size")
    assert [claim["claim_id"] for claim in agent.call("claims")["claims"]] == ["before"]
    agent.call("release", {"claim_id": "before"})
    assert not agent.call("claim", {"claim_id": "after", "cpus": 1})["granted"]

"""Ansible and Open MPI read what `members` and `find` write for them. Neither connects to a node."""

import json
import re
import shutil
import subprocess

import pytest

TEMPLATE = '{{ 6 * 7 }} "é" \\ #: {% x'
NODES = {
    "gpu-box": {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 8192, "region": "us-east", "rack": 7},
    "cpu-box": {"cpu_count": 8, "gpu_nvidia": False, "note": TEMPLATE, "ansible_user": "root", "answer": "no"},
    "old-box": {},
}


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"needs {program}")


@pytest.fixture
def asked(agents, joined, eventually):
    """An agent that knows two living nodes, and one that has left."""
    first = agents("gpu-box", labels=NODES["gpu-box"]).start().ready()
    others = [agents(name, labels=NODES[name], gossip={"seeds": [first.address]}).start() for name in [*NODES][1:]]
    joined([first, *others])
    others[1].stop()
    eventually(lambda: first.states()["old-box"] == "left", "a node to leave")
    return first


def tool(directory, environment, *line):
    variables = environment(HOME=str(directory), LC_ALL="C.UTF-8", ANSIBLE_INVENTORY_UNPARSED_FAILED="1")
    done = subprocess.run(
        line, cwd=directory, env=variables, stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    return done.stdout


@pytest.mark.long
@needs("ansible")
def test_ansible_reads_hosts_groups_and_labels_as_text(asked, shoal, directory, clean_environment):
    listed = shoal("members", "-o", "ansible", agent=asked)
    assert "left out 1 of 3 nodes" in listed.stderr
    (directory / "hosts.yml").write_text(listed.stdout)
    inventory = json.loads(tool(directory, clean_environment, "ansible-inventory", "-i", "hosts.yml", "--list"))
    hosts = inventory["_meta"]["hostvars"]
    assert hosts.keys() == {"gpu-box", "cpu-box"}
    assert (hosts["gpu-box"]["ansible_host"], hosts["gpu-box"]["shoal_rack"]) == ("127.0.0.1", 7)
    assert (hosts["cpu-box"]["shoal_answer"], hosts["cpu-box"]["shoal_gpu_nvidia"]) == ("no", False)
    assert "ansible_user" not in hosts["cpu-box"]
    for group in ("shoal_gpu_nvidia", "shoal_region_us_east", "shoal_rack_7"):
        assert inventory[group] == {"hosts": ["gpu-box"]}
    line = ("ansible", "-i", "hosts.yml", "-c", "local", "shoal_cpu_count_8", "-m", "debug", "-a", "msg={{shoal_note}}")
    assert json.loads(tool(directory, clean_environment, *line).partition("=>")[2])["msg"] == TEMPLATE


@pytest.mark.long
@needs("mpirun.openmpi")
def test_open_mpi_reads_hosts_and_slots(asked, shoal, directory, clean_environment, network):
    def written(*words):
        return shoal(*words, "-o", "hostfile", agent=asked).stdout

    assert written("find", "gpu_nvidia") == written("members", "--slots", "gpus") == "gpu-box slots=2\n"
    assert written("members", "--addresses", "--slots", "3") == "127.0.0.1 slots=6\n"
    (directory / "hostfile").write_text(written("members"))
    # mpirun looks the names up, so it runs where there is no name server. Its dry run always ends with an error.
    line = (
        "mpirun.openmpi",
        "--allow-run-as-root",
        "--hostfile",
        "hostfile",
        "--display-map",
        "--do-not-launch",
    )
    done = subprocess.run(
        [*network.host("head").within, *line, "--bind-to", "none", "true"],
        cwd=directory, capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip
    assert dict(re.findall(r"node: (\S+)\s+Num slots: (\d+)", done.stdout)) == {"cpu-box": "8", "gpu-box": "2"}, done

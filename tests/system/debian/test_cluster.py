"""Containers with the Debian package on one bridge form a cluster, and rejoin after a cut link."""

import contextlib
import json
import shutil
import subprocess

import pytest
from debian_container import booted

pytestmark = [pytest.mark.root, pytest.mark.big]

NAMES = ("alpha", "beta", "gamma")
CONFIG = """
[gossip]
bind = "10.79.0.0/16"
seeds = ["{seed}"]
"""


@pytest.fixture
def image(debian_tree, debian_package, network, tmp_path):
    """Makes a Debian tree with the package and one configuration, from which all containers boot."""
    hosts = [network.host(name) for name in NAMES]
    tree, upper, work = (tmp_path / name for name in ("image", "upper", "work"))
    for directory in (tree, upper, work):
        directory.mkdir()
    layers = f"lowerdir={debian_tree},upperdir={upper},workdir={work}"
    subprocess.run(["mount", "-t", "overlay", "overlay", "-o", layers, tree], check=True)
    try:
        install(tree, debian_package, hosts[0].address)
        yield tree
    finally:
        subprocess.run(["umount", tree], check=True)


def install(tree, package, seed):
    shutil.copy(package, tree / "shoal.deb")
    (tree / "etc/hostname").unlink()  # each container starts with a different name
    config = tree / "etc/shoal/shoal.toml"
    config.parent.mkdir()
    config.write_text(CONFIG.format(seed=seed))
    for command in (
        ["dpkg", "--install", "/shoal.deb"],
        ["mkdir", "-p", "/etc/credstore"],
        ["shoal", "keys", "gen", "--out", "/etc/credstore/gossip.key"],
    ):
        done = subprocess.run(["chroot", tree, *command], capture_output=True, text=True, check=False, timeout=300)
        assert done.returncode == 0, done.stdout + done.stderr
    assert not list((tree / "var/lib/shoal").glob("*")), "an image must not contain the identity of a node"


def states(machine):
    rows = json.loads(machine.run("shoal", "members", "-o", "json", check=False) or "{}").get("nodes", ())
    return {row["name"]: row["state"] for row in rows}


def test_machines_booted_from_the_same_image_form_a_cluster_and_rejoin_after_a_cut_link(image, network, tmp_path):
    with contextlib.ExitStack() as running:
        machines = [
            running.enter_context(
                booted(
                    image,
                    tmp_path / f"{name}.log",
                    f"--hostname={name}",
                    f"--network-namespace-path=/run/netns/{network.hosts[name].namespace}",
                )
            )
            for name in NAMES
        ]
        alpha = machines[0]
        everybody = dict.fromkeys(NAMES, "alive")
        for machine in machines:
            machine.eventually(lambda machine=machine: states(machine) == everybody, "the cluster")
        network.plug(network.hosts["gamma"], connected=False)
        alpha.eventually(
            lambda: states(alpha) == everybody | {"gamma": "dead"}, "the disconnected machine to be shown as dead"
        )
        network.plug(network.hosts["gamma"], connected=True)
        for machine in machines:
            machine.eventually(lambda machine=machine: states(machine) == everybody, "the same cluster as before")
        assert all(machine.property("NRestarts") == "0" for machine in machines)


def test_init_and_join_form_a_cluster_from_services_installed_by_the_debian_package(
    debian_tree, debian_package, network, tmp_path
):
    with contextlib.ExitStack() as running:
        alpha, beta = machines = [
            running.enter_context(
                booted(
                    debian_tree,
                    tmp_path / f"{name}.log",
                    f"--hostname={name}",
                    f"--network-namespace-path=/run/netns/{network.host(name).namespace}",
                )
            )
            for name in NAMES[:2]
        ]
        for machine in machines:
            shutil.copy(debian_package, machine.root / "shoal.deb")
            machine.run("dpkg", "--install", "/shoal.deb")
        assert "as the service shoal" in alpha.shoal("init")
        assert beta.shoal("init", "--join", alpha.shoal("invite").split()[-1]).endswith("joined, 2 nodes\n")
        assert "the configuration is valid" in beta.shoal("config", "check")
        beta.run("systemctl", "restart", "shoal")
        beta.shoal("wait", "--members", "2")

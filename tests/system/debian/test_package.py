"""Installs, upgrades, removes and purges the Debian package in a container that runs systemd without a network."""

import json
import platform
import re
import shutil
import subprocess
from pathlib import Path

import pages
import pytest
from debian_container import booted

from tests.prerequisites import program

pytestmark = [pytest.mark.root, pytest.mark.big]

# apt, dpkg and systemd write here whatever is installed.
OF_THE_SYSTEM = ("/proc", "/sys", "/run", "/tmp", "/var/log", "/var/cache", "/var/lib/apt", "/var/lib/dpkg")
# Imports each compiled module of the standard library, and prints the shared libraries that the process has loaded.
LOADS_EVERYTHING = """
import json, os, sys, uuid
import cryptography.hazmat.primitives.ciphers.aead, msgpack, psutil, yaml

(folder,) = (path for path in sys.path if path.endswith("lib-dynload"))
for file in os.listdir(folder):
    __import__(file.partition(".")[0])
print(json.dumps([line.split()[-1] for line in open("/proc/self/maps") if ".so" in line]))
"""


def newer(package, directory):
    """Rebuilds the package with a later version number."""
    tree = directory / "newer"
    subprocess.run(["dpkg-deb", "-R", package, tree], check=True)
    control = tree / "DEBIAN/control"
    control.write_text(control.read_text().replace("\nVersion: ", "\nVersion: 9."))
    subprocess.run(["dpkg-deb", "--root-owner-group", "-Znone", "-b", tree, directory / "newer.deb"], check=True)


@pytest.fixture(scope="module")
def debian(debian_tree, debian_package, tmp_path_factory):
    directory = tmp_path_factory.mktemp("packages")
    newer(debian_package, directory)
    (directory / "dist").mkdir()
    for link in ("shoal.deb", f"dist/{debian_package.name}"):
        (directory / link).hardlink_to(debian_package)
    with booted(debian_tree, directory / "log", "--private-network", f"--bind-ro={directory}:/packages") as container:
        yield container


def install(debian, name="shoal"):
    debian.run("apt-get", "install", "-qq", "--allow-downgrades", f"/packages/{name}.deb")
    debian.eventually(debian.is_active, "the start")


def run_of(debian):
    row = json.loads(debian.shoal("show", "-o", "json"))
    return row["node_id"], row["generation"]


def files(debian):
    pruned = [word for path in OF_THE_SYSTEM for word in ("-path", path, "-prune", "-o")]
    return set(debian.run("find", "/", "-xdev", *pruned, "-print").splitlines())


def test_package_install_starts_the_service_and_purge_leaves_no_files_or_users(debian):
    before, users = files(debian), debian.run("getent", "passwd") + debian.run("getent", "group")
    (block,) = pages.left_to(__file__, "docs/start/install.md")
    debian.typed("cd /packages", *block.commands[1:])  # `debian_package` has run the first line
    debian.eventually(debian.is_active, "the start")
    assert debian.run("systemctl", "is-enabled", "shoal") == "enabled\n"
    assert debian.run("dpkg", "--verify", "shoal") == ""
    debian.shoal("config", "check")
    version = debian.run("/opt/shoal/bin/python", "-c", "from shoal import Client, __version__; print(__version__)")
    assert debian.run("/opt/shoal/bin/python", "-m", "shoal", "--version").startswith(f"shoal {version.strip()} ")
    debian.run("systemctl", "enable", "shoal.socket", "shoal-online")
    debian.shoal("system", "install", "--agent-only")
    debian.run("apt-get", "purge", "-qq", "shoal")
    assert files(debian) == before
    assert debian.run("getent", "passwd") + debian.run("getent", "group") == users


def test_package_runs_without_a_python_of_the_system(debian_tree, debian_package, tmp_path):
    binds = ("--private-network", f"--bind-ro={debian_package}:/packages/shoal.deb")
    with booted(debian_tree, tmp_path / "log", *binds) as debian:
        debian.typed("apt-mark manual ca-certificates", "apt-get purge -qq --autoremove 'libpython3*'")
        assert debian.typed("! command -v python3") == ""
        install(debian)
        assert debian.shoal("exec", "--", "echo", "ran") == "ran\n"


def test_own_python_loads_only_the_c_library_and_the_certificates_from_the_system(debian):
    install(debian)
    loaded = json.loads(debian.run("/opt/shoal/bin/python", "-c", LOADS_EVERYTHING))
    assert "/opt/shoal/python/lib/libssl.so.3" in loaded
    foreign = {Path(path).name for path in loaded if not path.startswith("/opt/shoal/")}
    assert foreign <= {Path(path).name for path in debian.run("dpkg", "--listfiles", "libc6", "libgcc-s1").split()}
    trusted = "import ssl; print(len(ssl.create_default_context().get_ca_certs()))"
    assert debian.run("/opt/shoal/bin/python", "-c", trusted) == debian.run("python3", "-c", trusted) != "0\n"


def test_package_has_the_licence_of_each_locked_part_of_its_python(debian):
    install(debian)
    folder = debian.root / "usr/share/doc/shoal/python"
    listed = [line.split()[:2] for line in (folder / "parts").read_text().splitlines()]
    subdirectory = "linux-" + platform.machine().removeprefix("x86_")
    locked = re.findall(rf"^{subdirectory}/(.*)-(.*)-.* ", pages.read("deploy/debian/python.lock"), re.MULTILINE)
    assert sorted(map(tuple, listed)) == sorted(locked)
    assert [name for name, _ in locked if not any((folder / name).glob("*"))] == ["libsqlite"], "it is public domain"


def test_build_refuses_a_part_whose_hash_differs_from_the_lock_file(tmp_path):
    program("micromamba")
    shutil.copytree(pages.TREE / "deploy", tmp_path / "deploy")
    lock = tmp_path / "deploy/debian/python.lock"
    lock.write_text(re.sub(r"(/libffi-\S* )\w*", rf"\g<1>{'0' * 64}", lock.read_text()))
    done = subprocess.run([tmp_path / "deploy/build-deb"], capture_output=True, text=True, check=False)
    assert (done.returncode, "SHA256" in done.stderr, "libffi" in done.stderr) == (1, True, True), done.stderr


def test_an_upgrade_keeps_the_identity_and_settings_of_the_node(debian):
    install(debian)
    node, generation = run_of(debian)
    debian.shoal("labels", "set", "tier=gold")
    (debian.root / "etc/shoal/shoal.toml").write_text("[node]\nname = 'renamed'\n")
    install(debian, "newer")
    assert run_of(debian)[0] == node
    assert run_of(debian)[1] > generation
    assert "renamed" in debian.shoal("find", "tier=gold", "-o", "name")
    debian.run("systemctl", "disable", "--now", "shoal")
    debian.run("apt-get", "install", "-qq", "--allow-downgrades", "/packages/shoal.deb")
    assert not debian.is_active(), "a service that an administrator has disabled stays disabled"
    debian.run("systemctl", "enable", "--now", "shoal")


def test_agent_only_mode_survives_a_package_upgrade_and_is_undone_by_with_jobs(debian):
    def parts_for_jobs():
        yield from map(debian.is_active, ("shoal-shutdown", "shoal-stay-up.target"))
        yield "shoal-stay-up" in debian.property("Before", "packages.mount")
        yield "shoal-shutdown" in debian.property("Before", "user@0.service")

    install(debian)
    debian.shoal("system", "install", "--agent-only")
    assert not any(parts_for_jobs())
    install(debian, "newer")
    assert not any(parts_for_jobs())
    assert debian.run("dpkg", "--verify", "shoal") == ""
    assert "shoal" not in debian.run("systemctl", "--failed")
    debian.shoal("doctor")
    debian.shoal("system", "install", "--with-jobs")
    debian.eventually(lambda: all(parts_for_jobs()), "the units' start")


def test_with_the_socket_unit_clients_wait_for_an_agent_instead_of_being_refused(debian):
    install(debian)
    debian.run("systemctl", "stop", "shoal")
    debian.run("systemctl", "enable", "--now", "shoal.socket")
    assert debian.run("stat", "-c", "%a %U %G", "/run/shoal/api.sock") == "660 shoal shoal\n"
    assert run_of(debian), "the first client starts the agent"
    debian.run("systemctl", "restart", "--no-block", "shoal")
    assert run_of(debian)
    assert debian.run("stat", "-c", "%a %U %G", "/run/shoal/api.sock") == "660 shoal shoal\n"
    debian.run("systemctl", "disable", "--now", "shoal.socket")
    debian.run("systemctl", "restart", "shoal")
    assert run_of(debian)


def test_user_can_query_the_agent_only_after_joining_the_shoal_group(debian):
    install(debian)
    debian.run("useradd", "ada")
    members = ("sh", "-c", "setpriv --reuid=ada --regid=ada --init-groups shoal members >/dev/null 2>&1; echo $?")
    assert debian.run(*members) == "77\n"
    debian.run("usermod", "-aG", "shoal", "ada")
    assert debian.run(*members) == "0\n"
    debian.run("userdel", "ada")


def test_the_agent_joins_the_group_kvm_where_it_exists(debian):
    debian.run("groupadd", "--system", "kvm")
    debian.run("dpkg", "--install", "/packages/shoal.deb")
    assert "kvm" in debian.run("id", "-Gn", "shoal").split()
    debian.run("groupdel", "kvm")


def test_node_keeps_its_id_after_the_package_is_removed_and_reinstalled(debian):
    install(debian)
    node, _ = run_of(debian)
    debian.run("apt-get", "remove", "-qq", "shoal")
    assert debian.run("systemctl", "is-active", "shoal", check=False) == "inactive\n"
    assert not (debian.root / "opt/shoal").exists()
    install(debian)
    assert run_of(debian)[0] == node


def test_package_refuses_to_install_over_a_pip_installation(debian):
    debian.run("dpkg", "--purge", "shoal")  # unlike apt-get, it does not mind if the package was never installed
    (debian.root / "opt/shoal/bin").mkdir(parents=True)
    (debian.root / "opt/shoal/bin/pip").touch()
    asked = ("sh", "-c", "apt-get install -qq /packages/shoal.deb 2>&1; echo exit $?")
    said = debian.run(*asked)
    assert "shoal system uninstall; rm -rf /opt/shoal" in said
    assert said.endswith("exit 100\n"), "apt-get has failed"
    assert debian.run("dpkg-query", "-W", "-f=${db:Status-Status}", "shoal", check=False) in ("", "not-installed")
    assert debian.run("find", "/opt/shoal", "-type", "f") == "/opt/shoal/bin/pip\n", "nothing was unpacked or removed"

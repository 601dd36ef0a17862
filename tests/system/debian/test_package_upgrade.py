"""The package of the last release is upgraded, node by node, under running jobs and installed services."""

import json
import os
import shutil
import subprocess
import sys
import time

import debian_container
import logins
import pages
import pytest
import pythons
import releases
from logins import log_in
from shoal.agent import __version__
from shoal.agent.late_imports import SNAPSHOT_DELAY_SECONDS

pytestmark = [pytest.mark.root, pytest.mark.big, pytest.mark.timeout(1800)]

HELD = "sh -c 'echo {0} >>began; until [ -e go ]; do sleep 0.1; done'"
IN_BACKGROUND = "systemd-run --user --quiet --same-dir"
SERVICES = "shoal-supervise-web shoal-proxy-web"
FETCH = "curl -sf -m 60 -o /dev/null 127.0.0.1:8080"
WORK = f"""
shoal submit --cpus 0.1 --on alpha -- {HELD.format("job")}
shoal submit --cpus 0.1 --on beta -- {HELD.format("job")}
shoal submit --cpus 0.1 --on alpha --after 2 -- {HELD.format("waiter")}
shoal supervise web --install --count 1 --cpus 0.1 --on beta -- python3 -m http.server {{port}}
shoal proxy web --install
{IN_BACKGROUND} sh -c "shoal exec --cpus 0.1 --on beta -- {HELD.format("exec")}; echo exit \\$? >exec"
{IN_BACKGROUND} sh -c 'until [ -e go ]; do {FETCH} && echo served || echo failed; sleep 0.2; done >requests'
{IN_BACKGROUND} sh -c '/opt/shoal/bin/python late.py >late 2>&1; echo exit $$? >>late'
"""
# Stands for a queue or keeper that first needs a library after the upgrade.
LATE = """
import os, time
from shoal.agent.late_imports import snapshot_source

snapshot_source()
print("held", flush=True)
while not os.path.exists("go"):
    time.sleep(0.1)
from shoal.agent import Client

print(len(Client().replica().find("cpu_count>=1")))
"""


@pytest.fixture
def old_tree(release, tmp_path_factory):
    """The root file system of a machine with the package of `release`, built by that release's own script."""
    folder = tmp_path_factory.mktemp("old")
    if why := debian_container.why_not() or debian_container.make_tree(folder / "tree", *logins.PACKAGES):
        pytest.skip(why)
    clone = releases.clone(release, folder / "clone")
    (clone / ".venv").symlink_to(sys.prefix)  # the script of 0.18.0 takes pip and setuptools from there
    subprocess.run([clone / "deploy/build-deb"], env=os.environ | debian_container.QUICK_COMPRESSION, check=True)
    logins.install(folder / "tree", *(clone / "dist").glob("*.deb"))
    yield folder / "tree"
    shutil.rmtree(folder)


@pytest.fixture
def boot(old_tree, debian_package, network, tmp_path):
    """Returns a context manager that runs a machine, whose /given/dist has today's package."""
    (tmp_path / "given/dist").mkdir(parents=True)
    shutil.copy(debian_package, tmp_path / "given/dist")

    def booted(name):
        logins.make_disk(old_tree, tmp_path / name)
        return logins.booted(old_tree, tmp_path / name, network.host(name), f"--bind-ro={tmp_path}/given:/given")

    return booted


def upgrade(machine):
    block, _ = pages.left_to(__file__, "docs/upgrading.md")
    before = json.loads(machine.shoal("status", "-o", "json"))
    machine.typed("cd /given", *block.commands[1:])  # `debian_package` has run the first line
    after = json.loads(machine.shoal("status", "-o", "json"))
    assert before["version"] != __version__
    assert (after["node_id"], after["version"]) == (before["node_id"], __version__)
    assert machine.run("dpkg", "--verify", "shoal") == ""


def words_in(machine, name):
    return machine.run("cat", f"/home/ann/{name}", check=False).split()


def workers(machine):
    rows = json.loads(machine.shoal("workers", "-o", "json"))["workers"]
    return [row["instance"] for row in rows if row["state"] == "ready"]


def pids_of_services(machine):
    return log_in(machine, f"systemctl --user show --value -p MainPID {SERVICES} shoal-queue").split()


@pytest.mark.parametrize("release", [releases.LAST])
def test_jobs_and_services_of_the_last_release_go_on_while_each_node_is_upgraded(boot):
    with boot("alpha") as alpha, boot("beta") as beta:
        alpha.shoal("wait", "--members", "2")
        for machine in (alpha, beta):
            machine.run("loginctl", "enable-linger", "ann")
        (alpha.root / "home/ann/late.py").write_text(LATE)
        log_in(alpha, WORK)
        alpha.eventually(lambda: words_in(alpha, "began") and len(words_in(beta, "began")) == 2, "the starts")
        alpha.eventually(lambda: words_in(alpha, "late") and words_in(alpha, "requests"), "the clients' starts")
        time.sleep(SNAPSHOT_DELAY_SECONDS)
        worker, pids = workers(alpha), pids_of_services(alpha)

        for machine in (beta, alpha):
            upgrade(machine)

        served = len(words_in(alpha, "requests"))
        alpha.eventually(lambda: len(words_in(alpha, "requests")) > served + 5, "more requests")
        alpha.eventually(lambda: workers(alpha) == worker, "the same worker")
        for machine in (alpha, beta):
            machine.run("touch", "/home/ann/go")
        alpha.eventually(lambda: "exit" in words_in(alpha, "exec") and "exit" in words_in(alpha, "late"), "the ends")
        alpha.eventually(lambda: "waiter" in words_in(alpha, "began"), "the old queue to start the waiting job")
        assert words_in(alpha, "exec") == ["exit", "0"]
        assert words_in(alpha, "late") == ["held", "2", "exit", "0"]
        assert set(words_in(alpha, "requests")) == {"served"}

        # The old supervisor and the old proxy cope with the loss of their worker.
        beta.run("pkill", "-KILL", "-f", "^python3 -m http.server")
        alpha.eventually(lambda: workers(alpha) not in ([], worker), "a new worker")
        alpha.typed(f"{FETCH} --retry 30 --retry-delay 1")
        assert pids_of_services(alpha) == pids, "nothing has crashed"
        assert log_in(alpha, "shoal wait --job 1,2,3") == "1: done\n2: done\n3: done\n"
        assert (words_in(alpha, "began"), sorted(words_in(beta, "began"))) == (["job", "waiter"], ["exec", "job"])

        # After a restart, the installed lines run on the package's Python, and keep the worker.
        worker = workers(alpha)
        log_in(alpha, f"systemctl --user restart {SERVICES}; {FETCH}")
        for pid in pids_of_services(alpha)[:2]:
            assert alpha.run("readlink", f"/proc/{pid}/exe").startswith("/opt/shoal/python/bin/")
        alpha.eventually(lambda: workers(alpha) == worker, "the same worker")


@pytest.mark.parametrize("release", [releases.LAST_FOR_OLDER_PYTHONS])
def test_documented_command_installs_an_optional_library_again_for_the_new_python(boot, tmp_path):
    """uvloop stands for Ray: it is also compiled for one version of Python, but is small."""
    _, again = pages.left_to(__file__, "docs/upgrading.md")
    offline = "export PIP_NO_INDEX=1 PIP_FIND_LINKS=/given"
    with boot("alpha") as alpha:
        for series in (alpha.python_series(), pages.read(".python-version").strip()):
            pythons.download_wheels(tmp_path / "given", "uvloop", series=series)
        pip = "python3 /usr/share/python-wheels/pip-*.whl"
        alpha.typed(offline, f"$(echo {pip})/pip --python /opt/shoal/bin/python install uvloop")
        upgrade(alpha)
        alpha.typed(offline, again.commands[0].replace(" ray", " uvloop"), "/opt/shoal/bin/python -c 'import uvloop'")

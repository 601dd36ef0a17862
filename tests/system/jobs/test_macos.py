"""The demo and jobs under the imitation of macOS in `imitated_macos.py`. The node `home` is the Mac."""

import json
import shutil
import socket
import subprocess
import sys
import sysconfig
import tempfile
import time
import venv
from pathlib import Path

import pytest
from shoal.agent.jobs.model.spec import WITHDRAW_SECONDS
from shoal.agent.net.interfaces import local_addresses

from tests.deadlines import PATIENCE

pytestmark = [pytest.mark.big, pytest.mark.skipif(sys.platform != "linux", reason="the imitation runs on Linux")]
ECHO = """
import socketserver, sys
class Echo(socketserver.StreamRequestHandler):
    def handle(self):
        for line in self.rfile:
            self.wfile.write(line)
socketserver.ThreadingTCPServer(("127.0.0.1", int(sys.argv[1])), Echo).serve_forever()
"""
TRAINER = "trap 'sleep 2; touch saved; exit' TERM; touch training; for _ in $(seq 300); do sleep 1; done"


@pytest.fixture(scope="module")
def mac_python(tmp_path_factory):
    """Returns an interpreter with the imitation. PYTHONPATH would not reach the job queue and its keepers."""
    venv.create(folder := tmp_path_factory.mktemp("mac"), symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    shutil.copy(Path(__file__).parents[1] / "imitated_macos.py", packages)
    (packages / "mac.pth").write_text(
        f"import imitated_macos, site; site.addsitedir({sysconfig.get_path('purelib')!r})"
    )
    return str(folder / "bin/python")


@pytest.fixture
def mac(make_lab, mac_python, monkeypatch, joined):
    with make_lab() as lab:
        lab.home.kill()
        lab.home.command = mac_python, *lab.home.command[1:]
        joined([lab.home.start(), lab.away])
        monkeypatch.setattr(sys, "executable", mac_python)
        yield lab


def test_the_demo_runs_with_a_long_host_name_and_the_usual_tmpdir(clean_environment, mac_python):
    with tempfile.TemporaryDirectory(dir="/tmp", prefix="t" * 35) as folder:
        variables = clean_environment(TMPDIR=f"{folder}/")
        demo = [mac_python, "-m", "shoal.agent.cli", "demo"]
        done = subprocess.run(demo, env=variables, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert "Laboratory-MacBook-Pro" in done.stdout


@pytest.mark.parametrize(
    "launcher",
    [
        pytest.param('(setsid sh -c "$0" &); sleep 300', id="an orphan"),
        pytest.param('env -i setsid sh -c "$0" & wait', id="without variables"),
    ],
)
def test_cancel_releases_the_gpu_only_after_a_trainer_in_another_session_has_saved(mac, eventually, launcher):
    launcher = f"grep -q psutil /proc/$PPID/maps || exit; {launcher}"  # the keeper must see a Mac too
    mac.run("--on", "home", "--gpus", "1", "--grace", "1h", "--", "sh", "-c", launcher, TRAINER, command="submit")
    eventually((mac.directory / "training").exists, "the trainer")
    assert mac.run("1", command="cancel")[0] == 0
    eventually(lambda: mac.claims() == [], "the release")
    assert (mac.directory / "saved").exists()


def test_all_job_processes_die_when_the_jobs_monitor_process_is_killed(mac, eventually):
    family = mac.family("--on", "home", stubborn=True)
    family.keeper.kill()
    eventually(lambda: family.alive() == [], "the end of all processes")


def test_job_queue_started_from_inside_a_job_survives_the_exit_of_that_job(mac):
    submit = sys.executable, "-m", "shoal.agent.cli", "submit", "--on", "away", "--", "sleep", "3"
    code, _, err = mac.run("--on", "home", "--", *submit)
    assert (code, b"left behind" in err) == (0, False)
    assert mac.run("--job", "1", command="wait")[0] == 0


def test_cancelled_worker_keeps_running_until_its_open_connection_closes(mac, eventually):
    def handles():
        return [each["handle"] for each in mac.home.call("workers")["workers"] if each["state"] == "ready"]

    mac.run("--on", "home", "--publish", "chat", "--", sys.executable, "-Sc", ECHO, "{port}", command="submit")
    (handle,) = eventually(handles, "the worker")
    with socket.create_connection(tuple(handle.split(":")), PATIENCE) as client:
        mac.start("1", command="cancel")
        eventually(lambda: not handles(), "the withdrawal")
        time.sleep(2 * WITHDRAW_SECONDS)
        client.sendall(b"token\n")
        assert client.recv(9) == b"token\n"
    eventually(lambda: mac.claims() == [], "the stop")


def test_psutil_finds_the_addresses_that_netlink_finds(mac_python):
    code = (
        "import json; from shoal.agent.net.interfaces import local_addresses;"
        " print(json.dumps([f'{each.host} {each.network}' for each in local_addresses()]))"
    )
    found = json.loads(subprocess.check_output([mac_python, "-c", code]))
    assert set(found) >= {"127.0.0.1 127.0.0.0/8", *(f"{each.host} {each.network}" for each in local_addresses())}

"""`shoal demo` leaves no process and no file, however it ends."""

import os
import re
import signal
import subprocess
import sys
import time
import urllib.request
from pathlib import Path

import psutil
import pytest
from shoal.agent.cli.demo.demo import StopSignalHandler
from shoal.agent.cli.demo.processes import DemoCluster

from tests.deadlines import PATIENCE

DEMO = (sys.executable, "-u", "-m", "shoal.agent.cli", "demo")


@pytest.fixture
def demo(directory, clean_environment):
    """Starts the demo with a separate directory for temporary files and, as a terminal does, in a new process group."""
    started = []

    def demo(*arguments, **extra):
        variables = clean_environment(TMPDIR=str(directory), **extra)
        started.append(
            subprocess.Popen(
                [*DEMO, *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                text=True,
                env=variables,
                start_new_session=True,
            )
        )
        return started[-1]

    yield demo
    for process in started:
        process.kill()
        process.communicate()
    for process in ours(directory):
        process.kill()


def ours(directory):
    """Returns the processes whose command or environment contains this directory.

    The environment is needed too: a process that was just forked still has the command of its parent.
    """
    known = psutil.process_iter(["cmdline", "environ"])
    return [process for process in known if _names(process.info, str(directory))]


def _names(info, directory):
    return (info["environ"] or {}).get("TMPDIR") == directory or any(
        directory in word for word in info["cmdline"] or ()
    )


def nothing_left(directory):
    return ours(directory) == [] and list(directory.iterdir()) == []


def said(process, word):
    """Reads the output of the demo until a line contains this word."""
    for line in process.stdout:
        if word in line:
            return
    pytest.fail(f"it never said {word!r}: {process.stderr.read()}")


def test_demo_prints_all_its_steps_and_leaves_no_process_or_file(demo, directory, tmp_path):
    # The demo must neither use nor change an agent that the user runs.
    process = demo(SHOAL_API_SOCKET=str(tmp_path / "own.sock"), SHOAL_NODE_STATE_DIR=str(tmp_path / "own.state"))
    out, err = process.communicate(timeout=120)
    assert (process.returncode, err) == (0, "")
    for words in (
        "every agent knew all five nodes and their hardware",
        "$ shoal find 'gpu_nvidia, gpu_vram_mb>=20GiB, region=us-east'",
        "Every one of the 4 other agents showed it as dead after",
        "the same node",
    ):
        assert words in out
    assert "Traceback" not in out
    before, after = out.split("$ shoal find --gpus 2\n")[1:]
    assert (before.startswith("NAME"), after.startswith("shoal: no node fits")) == (True, True)
    assert "half holds 0.5" in before
    order = [
        "job 1 runs",
        "job 2 runs",
        "shoal: waiting for",
        "job 1 is done",
        "job 3 runs on gpu-box",
        "job 3 is done",
        "5 done, 1 failed",
        "loss is NaN",
        "1: 6 done",
        "serving embed at http://",
        "loses power",
        "requests were answered",
        "stay where they were",
        "is gone: its node is dead",
        "the count is 0",
    ]
    assert sorted(order, key=out.index) == order
    assert "warning" not in out.partition("$ shoal supervise embed --count 0")[2]
    assert nothing_left(directory)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("moment", "number"),
    [
        ("Starting five agents", signal.SIGINT),
        pytest.param("Starting five agents", signal.SIGTERM, marks=pytest.mark.big),
        pytest.param("Killing", signal.SIGINT, marks=pytest.mark.big),
        ("Killing", signal.SIGTERM),
        pytest.param("job 2 runs", signal.SIGHUP, marks=pytest.mark.long),
        pytest.param("loses power", signal.SIGINT, marks=pytest.mark.big),
    ],
)
def test_demo_interrupted_by_a_signal_leaves_no_process_or_file(demo, directory, number, moment, eventually):
    process = demo()
    said(process, moment)
    if moment == "loses power":
        eventually(lambda: any(directory.glob("*/*.off")), "the silent agent")
        time.sleep(1)  # until the keeper of its worker waits for it
    os.killpg(process.pid, number)
    os.killpg(process.pid, number)  # people press Ctrl-C twice
    _, err = process.communicate(timeout=30)
    assert process.returncode == 130
    assert "Traceback" not in err
    assert nothing_left(directory)


def test_demo_cluster_stop_reaps_all_agents_including_a_killed_agent(directory):
    class Sleepers(DemoCluster):
        @staticmethod
        def command(*_arguments):
            return [sys.executable, "-c", "import sys; sys.stdin.read()"]

    cluster = Sleepers(directory)
    for name in ("a", "b", "c"):
        cluster.start_agent(name, {}, simulated=True)
        cluster.client(name)
    cluster.kill_agent("b")
    cluster.stop()
    cluster.stop()
    assert [psutil.pid_exists(pid) for pid in cluster.agent_pids()] == [False] * 3


@pytest.mark.parametrize("moment", ["Starting five agents", pytest.param("Killing", marks=pytest.mark.big)])
def test_the_agents_of_a_demo_that_is_killed_stop_by_themselves(demo, directory, moment):
    process = demo()
    said(process, moment)
    process.kill()
    process.wait()
    _, alive = psutil.wait_procs(ours(directory), timeout=PATIENCE)
    assert alive == []
    assert ours(directory) == [], "no agent was just starting"


@pytest.mark.long
def test_a_demo_whose_output_is_closed_leaves_nothing(demo, directory):
    """As in `shoal demo | head -1`."""
    process = demo()
    said(process, "Starting five agents")
    process.stdout.close()
    process.stdout = None
    _, err = process.communicate(timeout=40)
    assert "Traceback" not in err
    assert nothing_left(directory)


@pytest.mark.long
def test_demo_with_keep_prints_working_commands_to_query_and_stop_its_agents(demo, directory, shoal):
    process = demo("--keep")
    out, _ = process.communicate(timeout=120)
    assert process.returncode == 0
    talk = [line.split() for line in out.splitlines() if line.startswith("  shoal --socket ")]
    assert len(talk) == 5
    assert shoal(*talk[0][1:]).stdout.count("alive") == 5
    with urllib.request.urlopen(re.search(r"status page:\s+(\S+)", out)[1]) as page:
        assert page.headers.get_content_type() == "text/html"
    stop = next(line for line in out.splitlines() if line.startswith("  kill "))
    pids = [int(word.rstrip(";")) for word in stop.split() if word.rstrip(";").isdigit()]
    assert len(pids) == 5
    subprocess.run(["sh", "-c", stop.partition(";")[0]], check=True)
    psutil.wait_procs([psutil.Process(pid) for pid in pids if psutil.pid_exists(pid)], timeout=PATIENCE)
    assert ours(directory) == []


@pytest.mark.parametrize("step", [DemoCluster.kill_agent, DemoCluster.wait_for_gossip_address])
def test_a_signal_inside_popen_does_not_block_the_cleanup(directory, monkeypatch, step):
    """`Popen.poll` takes a lock before its `try`. After an exception there, `wait` would block for ever."""
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    monkeypatch.setattr(DemoCluster, "command", lambda *_: ["sleep", "20"])
    interrupts = StopSignalHandler()
    cluster = DemoCluster(directory, defer_signals=interrupts.deferred)
    cluster.start_agent("a", {}, simulated=True)
    lock = cluster._processes["a"]._waitpid_lock

    def signal_after_acquire(_frame, event, function):
        if event == "c_return" and function == lock.acquire:
            sys.setprofile(None)
            interrupts._handle_signal(signal.SIGTERM, None)

    interrupts.end_deferral()
    sys.setprofile(signal_after_acquire)
    with pytest.raises(KeyboardInterrupt):
        step(cluster, "a")
    assert not lock.locked()
    cluster.stop()


@pytest.mark.parametrize(("length", "name"), [(20, "Laboratory-MacBook-Pro.sock"), (68, "Laboratory-MacBo.sock")])
def test_the_name_of_a_socket_is_cut_only_if_its_path_is_too_long(length, name):
    folder = Path("/".ljust(length, "t"))
    assert DemoCluster(folder).socket_path("Laboratory-MacBook-Pro") == str(folder / name)

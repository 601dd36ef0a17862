"""Hosts with gevent, a frozen executable, an ignored SIGCHLD, a slow GPU driver, or children that close everything."""

import http.client
import json
import os
import signal
import socket
import subprocess
import sys
import textwrap
import uuid

import psutil
import pytest
from fake_nvidia import FakeDriver, gpu
from shoal.agent import AgentProcess, Config
from shoal.agent.errors import UsageError
from shoal.agent.jobs.queue.process.launch import launch_queue
from shoal.agent.jobs.system.ssh import shoal_command_line

from tests.deadlines import PATIENCE

SETTINGS = {
    "node": {"name": "guest"},
    "gossip": {"bind": "127.0.0.1:0"},
    "api": "none",
    "detect": {"enabled": False},
    "labels": {"cpu_count": 2},
    "log": {"level": "error"},
}
HEAD = f"""
import json, os, signal, sys, tempfile
from shoal.agent import AgentProcess, AgentThread, Config, ShoalError
settings = {SETTINGS}
config = Config.of(settings)
"""
GEVENT = "from gevent import monkey; monkey.patch_all()"


def run(body, first=""):
    command = [sys.executable, "-c", first + HEAD + textwrap.dedent(body)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_agent_process_works_in_a_gunicorn_gevent_worker_and_exits_with_the_worker(tmp_path):
    application = """
        agent = AgentProcess(config).start()
        def application(_environment, respond):
            with agent.reserve(cpus=1) as claim:
                respond("200 OK", [])
                return [json.dumps([claim.node, monkey.is_module_patched("socket")]).encode()]
    """
    (tmp_path / "web.py").write_text(f"from gevent import monkey{HEAD}{textwrap.dedent(application)}")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "gunicorn", "-k", "gevent", "-b", f"fd://{listener.fileno()}", "web"]
        variables = os.environ | {"HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}  # for gunicorn's own files
        server = subprocess.Popen(command, cwd=tmp_path, env=variables, pass_fds=[listener.fileno()])
        browser = http.client.HTTPConnection(*listener.getsockname(), timeout=PATIENCE)
    try:
        browser.request("GET", "/")
        assert json.load(browser.getresponse()) == ["guest", True]
        _worker, agent = psutil.Process(server.pid).children(recursive=True)
    finally:
        browser.close()
        server.terminate()
        server.wait(PATIENCE)
    assert server.returncode == 0
    assert not agent.is_running()


def test_agent_thread_refuses_to_start_under_gevent_and_suggests_agent_process():
    body = """
        try:
            AgentThread(config).start()
        except ShoalError as error:
            print(error.message, error.hint)
    """
    told = run(body, first=GEVENT)
    assert "gevent" in told
    assert "AgentProcess" in told


def test_client_keeps_its_claim_and_blocks_no_greenlet_under_partial_gevent_patching():
    body = """
        import gevent, threading
        with AgentProcess(config) as shoal:
            def hold_until_cancelled():
                with shoal.reserve(cpus=2, claim_id="first") as claim:
                    while not shoal.claims(all=True).waiters:
                        gevent.sleep(0.01)
                    thread = threading.Thread(target=lambda: print(shoal.claims()[0].claim_id, claim.lost.is_set()))
                    thread.start(), thread.join()
                    shoal.cancel("first")
                    claim.lost.wait()
                    print("cancelled" in claim.lost_reason)

            holder = gevent.spawn(hold_until_cancelled)
            while not shoal.claims():
                gevent.sleep(0.01)
            with shoal.reserve(cpus=2, wait=True):
                holder.get()
    """
    as_grequests = "from gevent import monkey; monkey.patch_all(thread=False, select=False)"
    assert run(body, first=as_grequests) == "first False\nTrue\n"


def test_reservations_work_after_a_late_gevent_patch_and_in_the_thread_pool_of_gevent(tmp_path_factory):
    body = """
        import gevent
        from gevent import monkey
        from shoal.agent import Client
        settings["api"] = {"socket": directory + "/api.sock"}
        with AgentProcess(Config.of(settings)), Client(settings["api"]["socket"]) as shoal:
            def reserve():
                with shoal.reserve(cpus=2) as claim:
                    print(claim.node)

            reserve()
            monkey.patch_all()
            reserve()
            gevent.get_hub().threadpool.apply(reserve)
            reserve()
    """
    assert run(body, first=f"directory = {str(tmp_path_factory.mktemp('late'))!r}") == "guest\n" * 4


def test_output_of_the_ssh_process_is_readable_under_gevent():
    body = """
        from shoal.agent.jobs.system import events, ssh
        ssh.shoal_command_line = lambda *_: ["/bin/echo", "hello"]
        login = ssh.SshProcess(ssh.SshEnvironment(variables={}, directory=b"/"), None, "")
        print(events.read_chunk(login.read_fd))
    """
    assert run(body, first="from gevent import monkey; monkey.patch_all(thread=False, queue=False)") == "b'hello\\n'\n"


@pytest.mark.parametrize(("executable", "started_as"), [("app", "app.py"), ("python-tool", "python-tool")])
def test_frozen_executable_refuses_to_spawn_an_agent_process_or_job_queue(
    monkeypatch, tmp_path, executable, started_as
):
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    monkeypatch.setattr(sys, "executable", str(tmp_path / executable))
    monkeypatch.setattr(sys, "argv", [started_as])
    with pytest.raises(UsageError, match="frozen program") as caught:
        AgentProcess(Config.of(SETTINGS)).start()
    assert "AgentThread" in caught.value.hint
    with pytest.raises(UsageError, match="frozen program"):
        launch_queue(str(tmp_path), "agent.sock")


def test_host_that_embeds_python_starts_an_agent_process_and_its_queue_with_the_real_interpreter(monkeypatch):
    monkeypatch.setattr(sys, "executable", "/bin/false")
    with AgentProcess(Config.of(SETTINGS)) as agent:
        assert agent.show().name == "guest"
    assert subprocess.check_output(shoal_command_line("--version"), text=True).startswith("shoal")


def test_a_frozen_program_with_a_real_interpreter_starts_an_agent_process(monkeypatch):
    monkeypatch.setattr(sys, "frozen", "macosx_app", raising=False)
    with AgentProcess(Config.of(SETTINGS)) as agent:
        assert agent.show().name == "guest"


@pytest.mark.parametrize(
    "start",
    [
        "from shoal.agent.cli import main; sys.argv[1:] = ['version']; main()",
        "from shoal.agent.daemon.process import configure_process; configure_process(config)",
    ],
    ids=["command", "agent"],
)
def test_cli_and_daemon_reset_an_ignored_sigchld_to_the_default(start):
    body = f"signal.signal(signal.SIGCHLD, signal.SIG_IGN); {start}; print(int(signal.getsignal(signal.SIGCHLD)))"
    assert run(body).split()[-1] == str(int(signal.SIG_DFL))


def test_an_agent_keeps_the_sigchld_handler_of_a_program_that_runs_it():
    body = """
        from shoal.agent.daemon.process import configure_process
        signal.signal(signal.SIGCHLD, print)
        configure_process(config)
        print(signal.getsignal(signal.SIGCHLD) is print)
    """
    assert run(body) == "True\n"


def test_fork_does_not_close_a_file_that_reuses_the_descriptor_of_a_closed_connection():
    body = """
        from shoal.agent import Client
        with AgentProcess(config) as agent:
            if not os.fork():
                client = Client(agent.socket_path)
                client.show()
                os.closerange(3, 1024)
                files = [tempfile.TemporaryFile() for _ in range(20)]
                if not os.fork():
                    client.show()
                    print(all(os.path.isfile(f"/dev/fd/{file.fileno()}") for file in files), flush=True)
                    os._exit(0)
                os.wait()
                os._exit(0)
            os.wait()
    """
    assert run(body) == "True\n"


def test_client_reconnects_after_a_fork_if_its_descriptor_was_closed_before_the_fork():
    body = """
        from shoal.agent import Client
        with AgentProcess(config) as agent:
            if not os.fork():
                client = Client(agent.socket_path)
                client.show()
                os.closerange(3, 1024)
                if not os.fork():
                    files = [tempfile.TemporaryFile() for _ in range(20)]
                    client.show()
                    print(all(os.path.isfile(f"/dev/fd/{file.fileno()}") for file in files), flush=True)
                    os._exit(0)
                os.wait()
                os._exit(0)
            os.wait()
    """
    assert run(body) == "True\n"


def test_client_closes_no_unrelated_file_in_a_child_that_closed_all_descriptors():
    body = """
        with AgentProcess(config) as agent:
            agent.show()
            if not os.fork():
                os.closerange(3, 1024)
                files = [tempfile.TemporaryFile() for _ in range(20)]
                agent.show()
                print(all(os.path.isfile(f"/dev/fd/{file.fileno()}") for file in files), flush=True)
                os._exit(0)
            os.wait()
            print(agent.show().name)
    """
    assert run(body) == "True\nguest\n"


def test_embedded_agent_warns_once_about_a_slow_gpu_driver(directory, monkeypatch):
    for name, value in FakeDriver(directory / "driver", gpu(f"GPU-{uuid.uuid4()}")).environment.items():
        monkeypatch.setenv(name, value)
    body = """
        from shoal.capabilities.probes.gpu import nvidia
        nvidia._SLOW_SECONDS, sys.stderr = 0, sys.stdout
        detect = {"labels_dir": "", "probes_dir": ""}
        with AgentThread(Config.of(settings | {"detect": detect, "log": {"level": "warning"}})) as agent:
            agent.call("reload")
    """
    (warning,) = (line for line in run(body).splitlines() if "gpu.slow_driver" in line)
    assert "AgentProcess" in warning

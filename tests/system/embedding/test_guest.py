"""An embedded agent changes nothing global, and a busy host has a way to stay alive."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import psutil
import pytest
from shoal.agent import AgentProcess, AgentThread, Config
from shoal.agent.errors import AddressInUse, AgentClosed, BadConfiguration, DeadlinePassed, ShoalError

PATIENCE = 60
HEAD = """
import ctypes, gc, json, logging, os, random, resource, signal, socket, sys, threading, time, warnings
import structlog
from shoal.agent import AgentProcess, AgentThread, Config
config = Config.of(json.loads(sys.argv[1]))
hold_gil = ctypes.PyDLL(None).sleep
"""


def settings(name="host", **gossip):
    return {
        "node": {"name": name},
        "gossip": {"bind": "127.0.0.1:0", "profile": "local", **gossip},
        "api": "none",
        "detect": {"enabled": False},
        "labels": {"ram_mb": 8192, "cpu_count": 4},
    }


def command(body, **gossip):
    return [sys.executable, "-c", HEAD + textwrap.dedent(body), json.dumps(settings(**gossip))]


def run(body, **gossip):
    done = subprocess.run(command(body, **gossip), capture_output=True, text=True, timeout=PATIENCE, check=False)
    assert done.returncode == 0, done.stderr
    return done


def test_agent_thread_changes_no_global_state_and_logs_a_gil_stall_with_advice():
    done = run("""
        def state():
            return [
                structlog.is_configured(), logging.root.level, logging.root.handlers[:], dict(os.environ), os.getcwd(),
                random.getstate(), gc.get_threshold(), gc.get_freeze_count(), sys.getswitchinterval(), sys.meta_path[:],
                sys.excepthook, threading.excepthook, warnings.filters[:], os.umask(0o22), socket.getdefaulttimeout(),
                resource.getrlimit(resource.RLIMIT_NOFILE), [signal.getsignal(each) for each in signal.Signals],
            ]
        os.umask(0o22)
        gc.disable = None
        before = state()
        with AgentThread(config) as agent, agent.reserve(cpus=1):
            agent.explain(task="run python")
            structlog.get_logger().debug("of the host")
            hold_gil(3)
            time.sleep(0.2)
            assert state() == before
    """)
    (line,) = done.stdout.splitlines()
    assert "of the host" in line
    (warning,) = (line for line in done.stderr.splitlines() if "agent.stalled" in line)
    assert "AgentProcess(config)" in warning


def test_failing_structlog_processor_of_the_host_program_does_not_stop_the_agent():
    done = run("""
        logging.basicConfig(level="INFO", stream=sys.stdout)
        formatter = logging.Formatter("%(name)s %(message)s %(name_)s", defaults={"name_": ""})
        logging.root.handlers[0].setFormatter(formatter)
        structlog.configure([structlog.stdlib.render_to_log_kwargs], logger_factory=structlog.stdlib.LoggerFactory())
        with AgentThread(config):
            structlog.configure([lambda _logger, _method, fields: fields["request_id"]])
    """)
    assert "shoal.agent agent.ready host" in done.stdout
    assert "agent.stopped" in done.stderr


@pytest.mark.long
def test_agent_process_keeps_the_node_and_its_claims_alive_while_the_host_holds_the_gil():
    with AgentThread(Config.of(settings("other"))) as other:
        kinds = []
        other.on_change(lambda change: kinds.append(change.kind))
        body = """
            agent = AgentProcess(config).start()
            agent.joined()
            with agent.reserve(cpus=1, node="other", ttl_s=5, wait=True) as claim:
                hold_gil(7)
                assert not claim.lost.wait(0.5), claim.lost_reason
        """
        run(body, seeds=[other.show().addr])
    assert "left" in kinds
    assert "failed" not in kinds


def test_agent_process_survives_ctrl_c_and_exits_when_its_host_program_is_killed():
    body = """
        socket.setdefaulttimeout(0.01)
        signal.signal(signal.SIGINT, lambda *_: None)
        with AgentProcess(config) as agent:
            os.killpg(0, signal.SIGINT)
            if os.fork():
                time.sleep(0.5)
                print(agent.show().name, agent.socket_path, flush=True)
            time.sleep(600)
    """
    with subprocess.Popen(command(body), stdout=subprocess.PIPE, text=True, start_new_session=True) as host:
        try:
            name, path = host.stdout.readline().split()
            (child,) = (each for each in psutil.Process(host.pid).children() if os.getsid(each.pid) == each.pid)
            assert (name, Path(path).parent.stat().st_mode & 0o777) == ("host", 0o700)
            host.kill()
            until = time.monotonic() + PATIENCE
            with contextlib.suppress(psutil.NoSuchProcess):
                while child.status() != psutil.STATUS_ZOMBIE:
                    assert time.monotonic() < until
                    time.sleep(0.05)
            assert not Path(path).parent.exists()
        finally:
            os.killpg(host.pid, signal.SIGKILL)


def test_agent_process_waits_for_a_port_still_held_by_the_agent_of_a_killed_program():
    """A peer that hangs makes the leave take its full time."""
    body = """
        with AgentProcess(config) as agent:
            print(agent.show().addr, flush=True)
            agent.wait(2, 60)
            print(flush=True)
            time.sleep(600)
    """
    with contextlib.ExitStack() as stack:

        def host(**gossip):
            process = stack.enter_context(subprocess.Popen(command(body, **gossip), stdout=subprocess.PIPE, text=True))
            stack.callback(process.kill)
            return process, process.stdout.readline().strip()

        killed, address = host()
        (peer,) = psutil.Process(host(seeds=[address])[0].pid).children()
        killed.stdout.readline()
        peer.suspend()
        stack.callback(peer.resume)
        killed.kill()
        with AgentProcess(Config.of(settings(bind=address))) as agent:
            assert agent.show().addr == address


def test_agent_process_errors_are_raised_in_the_host_program(monkeypatch):
    with AgentProcess(Config.of(settings())) as first:
        with pytest.raises(AddressInUse):
            AgentProcess(Config.of(settings(bind=first.show().addr))).start()
        with pytest.raises(DeadlinePassed):
            first.joined(0.1)
    with pytest.raises(AgentClosed):
        first.show()
    with pytest.raises(BadConfiguration, match="expected a Config"):
        AgentProcess(settings()).start()
    monkeypatch.setattr("shoal.agent.embedding.child_start.python_executable", lambda: "false")
    with pytest.raises(ShoalError, match="status 1 before it was ready"):
        AgentProcess(Config.of(settings())).start()

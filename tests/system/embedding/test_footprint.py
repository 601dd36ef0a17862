"""No way of using shoal changes a setting of its host, or leaves a thread, a descriptor or a child behind."""

import json
import os
import subprocess
import sys
import uuid

import pytest
from fake_nvidia import FakeDriver, gpu

from tests.deadlines import PATIENCE

HOST = """
import asyncio, gc, json, logging, os, random, resource, signal, socket, sys, threading, time, warnings
import psutil, structlog, trio

trio._core._thread_cache.IDLE_TIMEOUT = 0.05  # trio keeps idle threads for 10 s
way, path, patience = sys.argv[1:]
process, changed = psutil.Process(), set()
os.umask(0o22)

def settings():
    wakeup = signal.set_wakeup_fd(-1)
    signal.set_wakeup_fd(wakeup)
    return {
        "signals": ([signal.getsignal(each) for each in signal.Signals], signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "wakeup descriptor": wakeup,
        "limits": [resource.getrlimit(getattr(resource, name)) for name in dir(resource) if name.startswith("RLIMIT_")],
        "environment": (dict(os.environ), os.getcwd(), os.umask(0o22), process.nice()),
        "collector": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()),
        "switch interval": sys.getswitchinterval(),
        "logging": (logging.root.level, logging.root.handlers[:], logging.getLoggerClass(), structlog.is_configured()),
        "warnings": warnings.filters[:],
        "imports": (sys.meta_path[:], sys.path[:]),
        "tracing": (sys.getprofile(), sys.gettrace()),
        "exception hooks": (sys.excepthook, threading.excepthook, sys.unraisablehook),
        "random numbers": random.getstate(),
        "socket timeout": socket.getdefaulttimeout(),
    }

def amounts():
    return {"threads": process.num_threads(), "descriptors": process.num_fds(), "children": len(process.children())}

def compare(before):
    changed.update(name for name, value in settings().items() if value != before[name])

def config():
    from shoal.agent import Config
    detect = {"labels_dir": "", "probes_dir": ""}
    return Config.of({"gossip": {"bind": "127.0.0.1:0"}, "api": "none", "detect": detect, "log": {"level": "error"}})

def use(block):
    with block as agent, agent.reserve(cpus=0.1):
        agent.place("run python")
        compare(first)

async def use_async(block):
    in_loop = settings()  # the event loop itself takes SIGINT and the wakeup descriptor
    async with block as agent, agent.reserve(cpus=0.1):
        compare(in_loop)

first, first_amounts = settings(), amounts()
exec(way)
deadline = time.monotonic() + float(patience)
while (left := [name for name, count in amounts().items() if count > first_amounts[name]]):
    if time.monotonic() > deadline:
        break
    time.sleep(0.05)
compare(first)
with open("/proc/self/maps") as maps:
    print(json.dumps({"changed": sorted(changed), "left": left, "has_driver": "libnvidia-ml" in maps.read()}))
"""
WAYS = {
    "placement": "from shoal.placement import Task; Task()",
    "detect": "from shoal.capabilities import detect; assert detect().gpus",
    "Client": "from shoal.agent import Client; use(Client(path))",
    "aio.Client": "from shoal.agent import aio; asyncio.run(use_async(aio.Client(path)))",
    "AgentProcess": "from shoal.agent import AgentProcess; use(AgentProcess(config()))",
    "aio.open_agent": "from shoal.agent import aio; asyncio.run(use_async(aio.open_agent(config())))",
    "AgentThread": "from shoal.agent import AgentThread; use(AgentThread(config()))",
    "open_agent": "from shoal.agent import open_agent; trio.run(use_async, open_agent(config()))",
}
LOAD_THE_DRIVER = {"detect", "AgentThread", "open_agent"}


@pytest.mark.parametrize("way", WAYS)
def test_using_shoal_changes_no_process_setting_and_leaks_no_thread_descriptor_or_child(way, agents, directory):
    path = ""
    if way.endswith("Client"):
        path = agents("service", labels={"cpu_count": 2}).start().ready().client().socket_path
    driver = FakeDriver(directory / "driver", gpu(f"GPU-{uuid.uuid4()}"))
    command = [sys.executable, "-c", HOST, WAYS[way], path, str(PATIENCE)]
    variables = os.environ | driver.environment
    done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=2 * PATIENCE, check=False)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {"changed": [], "left": [], "has_driver": way in LOAD_THE_DRIVER}

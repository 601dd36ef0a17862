"""Imports at first use, while another thread forks or no descriptor is free."""

import contextlib
import resource
import subprocess
import sys

import psutil
import pytest
from shoal.agent import AgentProcess, Config
from shoal.agent.errors import TryAgain


def run(program, *arguments):
    command = [sys.executable, "-c", program, *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


FORKING = """
import os, signal, sys, threading
from shoal.agent import Client

client, call, module = Client(sys.argv[1]), sys.argv[2], sys.argv[3]
importing, forked = threading.Event(), threading.Event()

def pause(event, args):
    if event == "exec" and args[0].co_filename.endswith(module):
        importing.set()
        forked.wait(0.5)  # passes if the fork waits, as it should

sys.addaudithook(pause)
threading.Thread(target=lambda: eval(call)).start()
assert importing.wait(30)
if not (child := os.fork()):
    signal.alarm(15)
    eval(call)
    os._exit(0)
forked.set()
print(os.waitpid(child, 0)[1])
"""


@pytest.mark.parametrize(
    ("call", "module"),
    [
        ("client.find()", "values/node.py"),
        ("client.replica().find()", "asyncio/log.py"),  # needs the lock that `logging` takes for a fork
        ("client.replica().find('arch')", "contradictions.py"),
    ],
)
def test_child_forked_during_a_lazy_import_can_make_the_same_call(agents, call, module):
    assert run(FORKING, agents("one").start().ready().socket, call, module) == "0\n"


EXHAUSTED = """
import resource
from shoal.agent import AgentThread, Config

with AgentThread(Config.of({"api": "none", "gossip": {"bind": "127.0.0.1:0"}, "detect": {"enabled": False}})) as agent:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
    agent.find("gpu_nvida, cpu_count>3", explain=True)
    agent.place("run a job", explain="always", claim=True)
    agent.members()
    agent.drain()
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)
"""


def test_embedded_agent_answers_queries_when_no_file_descriptor_is_free():
    run(EXHAUSTED)


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
@pytest.mark.parametrize("way", ["shoal run", "AgentProcess"])
def test_agent_out_of_file_descriptors_raises_try_again_and_recovers_later(agents, way):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as stack:
        if way == "shoal run":
            agent = agents("one").start().ready()
            client, pid = stack.enter_context(agent.client()), agent.process.pid
        else:
            others = set(psutil.Process().children())
            settings = {"api": "none", "gossip": {"bind": "127.0.0.1:0"}, "detect": {"enabled": False}}
            client = stack.enter_context(AgentProcess(Config.of(settings)))
            (pid,) = (child.pid for child in set(psutil.Process().children()) - others)
        client.version()
        for call in (lambda: client.members("arch"), client.find, client.drain, client.doctor):
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
            with pytest.raises(TryAgain, match="no free file descriptor"):
                call()
            resource.prlimit(pid, resource.RLIMIT_NOFILE, limits)
            call()

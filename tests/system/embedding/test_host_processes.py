"""Agents embedded in programs that fork, or that get Ctrl-C at any time."""

import contextlib
import os
import signal
import subprocess
import sys
import textwrap
import time

import pytest
from shoal.agent.client.client import Client
from shoal.agent.daemon.agent import Agent
from shoal.agent.net.udp import bind_udp_and_tcp
from shoal.agent.node.state.directory import StateDirectory

PATIENCE = 30

HEAD = """
import os, signal, socket, sys, threading, time
import trio
from shoal.agent import Config, open_agent
from shoal.agent.errors import AgentClosed

def say(*words):
    # A whole line in one write: with PYTHONUNBUFFERED, `print` writes each word, and parent and child mix theirs.
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

WHERE = sys.argv[1]
CONFIG = Config.of({
    "node": {"name": "host", "state_dir": WHERE + "/state"},
    "gossip": {"bind": "127.0.0.1:0", "profile": "local"},
    "api": {"socket": WHERE + "/api.sock", "http": "127.0.0.1:0", "group": "none-here"},
    "detect": {"enabled": False},
})
"""


@pytest.fixture
def host(tmp_path):
    """Starts a program that embeds an agent. All its processes are killed after the test."""
    running = []

    def host(body, **how):
        program = HEAD + textwrap.dedent(body)
        arguments = [sys.executable, "-c", program, str(tmp_path)]
        process = subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True, start_new_session=True, **how)
        running.append(process)
        return process

    yield host
    for process in running:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        process.stdout.close()


def is_free(tmp_path, address):
    """Raises when another process still holds the address or the state directory."""
    host, port = address
    for sock in bind_udp_and_tcp(host, int(port)):
        getattr(sock, "sock", sock).close()
    StateDirectory(tmp_path / "state").close()
    return Agent


FORKING = """
async def main():
    async with open_agent(CONFIG) as agent:
        child = os.fork()
        if not child:
            try:
                agent.find()
            except AgentClosed as error:
                say("child", error)
            time.sleep(60)
        say(*agent.address)
        assert agent.find()[0].name == "host"
        await trio.sleep_forever()

trio.run(main)
"""


def test_forked_child_does_not_keep_the_agents_port_state_lock_or_api_socket_open(host, tmp_path):
    process = host(FORKING)
    lines = sorted(process.stdout.readline().split() for _ in range(2))
    address = next(words for words in lines if words[0] == "127.0.0.1")
    assert "forked" in next(words for words in lines if words[0] == "child")
    with Client(str(tmp_path / "api.sock")) as client:
        assert client.status()["name"] == "host", "the parent continues"
        client.find("arch")
    process.kill()
    process.wait()
    # The child still runs for a minute. Each of these calls raises when the child holds the resource.
    is_free(tmp_path, address)
    with pytest.raises(Exception, match="nothing listens"):
        Client(str(tmp_path / "api.sock")).status()


def test_agent_restarts_at_once_while_a_forked_child_of_the_previous_run_is_alive(host, tmp_path):
    first = host(FORKING)
    first.stdout.readline()
    first.stdout.readline()
    first.kill()
    first.wait()
    second = host("""
    async def main():
        async with open_agent(CONFIG) as agent:
            print("here", flush=True)

    trio.run(main)
    """)
    assert second.stdout.readline() == "here\n"
    assert second.wait(PATIENCE) == 0


def test_forked_child_can_start_its_own_embedded_agent(host):
    process = host("""
    async def main(config):
        async with open_agent(config) as agent:
            return agent.find()[0].name

    async def parent():
        async with open_agent(CONFIG) as agent:
            child = os.fork()
            if not child:
                os._exit(7)
            return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), agent.find()[0].name

    say(trio.run(parent))
    if not (child := os.fork()):
        say(trio.run(main, CONFIG))
        os._exit(0)
    os.waitpid(child, 0)
    """)
    assert process.communicate(timeout=PATIENCE)[0].split("\n")[:2] == ["(7, 'host')", "host"]


INTERRUPTED = """
import shoal.agent.{module} as module

async def main():
    async with open_agent(CONFIG) as agent:
        before = module.{name}

        def interrupted(*args, **kwargs):
            if not told:
                told.append(threading.current_thread() is threading.main_thread())
                signal.raise_signal(signal.SIGINT)
            return before(*args, **kwargs)

        module.{name} = interrupted
        try:
            with trio.fail_after(20):
                {act}
                await trio.sleep_forever()
        except KeyboardInterrupt:
            assert agent.find()[0].name == "host", "the agent lives on until the body has ended"
            print("interrupted", flush=True)

told = []
trio.run(main)
print("ended", told)
"""

# For each kind of task: a function in which the test raises KeyboardInterrupt, and how to make the agent call it.
PLACES = {
    "datagrams": (
        "net.udp",
        "UdpSocket.read_waiting_datagrams",
        "socket.socket(socket.AF_INET, socket.SOCK_DGRAM).sendto(b'x', agent.address)",
    ),
    "timers": ("net.driver", "GossipDriver.execute", "pass"),
    "accepting": (
        "api.socket.server",
        "Server._admit_or_refuse_client",
        "open = await trio.open_unix_socket(WHERE + '/api.sock')",
    ),
    "a call": (
        "api.socket.connection",
        "build_hello_message",
        "open = await trio.open_unix_socket(WHERE + '/api.sock')",
    ),
    "http": ("api.http.connection", "HttpServerCodec", "open = await trio.open_unix_socket(WHERE + '/http.sock')"),
}


@pytest.mark.parametrize("place", PLACES)
def test_ctrl_c_inside_an_agent_task_interrupts_the_host_code_and_stops_the_agent_cleanly(host, tmp_path, place):
    module, name, act = PLACES[place]
    process = host(INTERRUPTED.format(module=module, name=name, act=act))
    out = process.communicate(timeout=PATIENCE)[0]
    assert (out.split("\n")[0], process.returncode) == ("interrupted", 0), out
    assert (tmp_path / "state" / "identity.json").exists()
    assert not (tmp_path / "api.sock").exists(), "the agent has ended regularly"


def test_peers_see_a_graceful_leave_when_the_host_program_gets_ctrl_c(host, tmp_path):
    process = host("""
    other = Config.of({
        "node": {"name": "other"}, "gossip": {"bind": "127.0.0.1:0", "profile": "local"}, "api": "none",
        "detect": {"enabled": False},
    })

    async def main():
        async with open_agent(other) as other_agent:
            with other_agent.changes() as changes:
                try:
                    async with open_agent(CONFIG) as agent:
                        await agent.join(other_agent.address)
                        os.kill(os.getpid(), signal.SIGINT)
                        await trio.sleep_forever()
                except KeyboardInterrupt:
                    pass
                with trio.fail_after(10):
                    async for change in changes:
                        if change.kind in ("left", "failed"):
                            print(change.kind, flush=True)
                            return

    trio.run(main)
    """)
    began = time.monotonic()
    assert process.stdout.readline() == "left\n"
    assert process.wait(PATIENCE) == 0
    assert time.monotonic() - began < PATIENCE


def test_forked_child_exits_inherited_with_blocks_without_releasing_the_parents_claims(host):
    process = host(
        """
        from shoal.agent import AgentThread

        with AgentThread(CONFIG) as agent, agent.published("r", "1", "h"), agent.hold("a"), agent.changes() as changes:
            if not (child := os.fork()):
                try:
                    changes.poll(None)
                except AgentClosed:
                    sys.exit()
            say(os.waitpid(child, 0)[1], len(agent.show().runtimes), len(agent.claims()))
        """,
        stderr=subprocess.PIPE,
    )
    out, log = process.communicate(timeout=PATIENCE)
    assert out == "0 1 1\n"
    assert "Traceback" not in log


HOLDING = """
import asyncio, importlib
from shoal.agent import Client, aio

def fork():
    if not os.fork():
        say("forked")
    time.sleep(60)

async def main(api):
    async with aio.Client(api) as shoal, shoal.published("r", "aio", "h"), shoal.hold("aio"):
        with Client(api) as blocking, blocking.published("r", "blocking", "h"), blocking.hold("blocking"):
            fork()

importlib.import_module({loop!r}).run(main({api!r}))
"""


@pytest.mark.parametrize("loop", ["asyncio", "uvloop"])
def test_runtimes_and_claims_are_released_when_their_process_dies_despite_a_live_fork(host, agents, eventually, loop):
    pytest.importorskip(loop)
    agent = agents("one").start().ready()
    process = host(HOLDING.format(loop=loop, api=str(agent.socket)))
    assert process.stdout.readline() == "forked\n"
    with agent.client() as client:
        assert len(client.show().runtimes) == len(client.claims()) == 2
        process.kill()
        # Sooner than a lease would expire.
        eventually(lambda: not client.show().runtimes and not client.claims(), "their end", within=10)


def test_agent_threads_run_until_the_last_thread_of_the_program_has_ended(host):
    process = host("""
    from shoal.agent import AgentThread

    def work():
        threading.main_thread().join()
        try:
            agent.wait(2, timeout=1.5)
        except Exception as error:
            say(type(error).__name__)

    agent = AgentThread(CONFIG).start()
    AgentThread(Config.of({"gossip": {"bind": "127.0.0.1:0"}, "api": "none", "detect": {"enabled": False}})).start()
    threading.Thread(target=work).start()
    """)
    assert process.communicate(timeout=PATIENCE)[0] == "DeadlinePassed\n"


def test_agent_thread_created_before_a_fork_can_be_started_and_stopped_in_the_child(host):
    process = host("""
    from shoal.agent import AgentThread

    thread = AgentThread(CONFIG)
    if not os.fork():
        with thread as agent:
            say(agent.wait(1))
        say(os.path.exists(CONFIG.api.socket))
        os._exit(0)
    """)
    assert process.communicate(timeout=PATIENCE)[0] == "1\nFalse\n"


@pytest.mark.parametrize(
    ("end", "status"), [("sys.exit(3)", 3), ("return", 0), ("1 / 0", 1), ("await trio.sleep(9)", 1)]
)
def test_a_forked_child_ends_without_running_the_loop_of_its_parent(host, end, status):
    process = host(f"""
    from shoal.agent import Client

    async def main():
        async with open_agent(CONFIG):
            if not (child := os.fork()):
                signal.alarm(5)
                print("child")
                {end}
            say(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            say((await trio.to_thread.run_sync(Client(CONFIG.api.socket).status))["name"])

    trio.run(main)
    """)
    assert process.communicate(timeout=PATIENCE)[0].split() == ["child", str(status), "host"]

"""An agent in a separate thread, for synchronous programs and programs on asyncio."""

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import textwrap
import threading

import pytest
import trio
from shoal.agent import AgentThread, Client, Config
from shoal.agent.errors import (
    AgentClosed,
    AgentStopped,
    BadConfiguration,
    BadRequirement,
    DeadlinePassed,
    Refused,
    ShoalError,
    SocketInUse,
    UsageError,
)

from tests.deadlines import PATIENCE


@pytest.fixture
def config(tmp_path):
    def config(name="one", **gossip):
        return Config.of(
            {
                "node": {"name": name, "state_dir": str(tmp_path / f"{name}.state"), "leave_on_stop": True},
                "gossip": {"bind": "127.0.0.1:0", "profile": "local", **gossip},
                "api": {"socket": str(tmp_path / f"{name}.sock"), "group": "no-such-group-here"},
                "detect": {"enabled": False},
                "labels": {"zone": "a"},
            }
        )

    return config


def until(changes, kind):
    for _ in range(100):
        change = changes.poll(10)
        assert change is not None, f"no {kind} came"
        if change.kind == kind:
            return change
    raise AssertionError(f"no {kind} among many")


def test_synchronous_program_can_query_and_change_an_agent_thread(config):
    with AgentThread(config()) as agent, agent.changes() as changes:
        assert [node.name for node in agent.find("zone=a")] == ["one"]
        assert agent.place("run a job").node.name == "one"
        agent.set_labels({"tier": "gold"})
        assert until(changes, "record").keys == ("tier",)
        assert agent.show().get("tier") == "gold"
        with pytest.raises(BadRequirement):
            agent.find("zone>>1")
        assert changes.poll() is None
    assert agent.token[0]
    for late in (agent.find, agent.changes, lambda: agent.set_labels({}), agent.joined, lambda: changes.poll(1)):
        with pytest.raises(AgentClosed):
            late()
    assert "shoal-agent" not in {thread.name for thread in threading.enumerate()}


def test_two_agent_threads_see_each_other_join_and_leave(config):
    with AgentThread(config("one")) as one, one.changes() as changes:
        with AgentThread(config("two", seeds=[one.address])) as two:
            two.joined(timeout=PATIENCE)
            assert one.wait(2, timeout=PATIENCE) == 2
            assert until(changes, "joined").node.addr == two.show("two").addr
            assert two.join([one.address]) == 1
        assert until(changes, "left").node.name == "two"
        with pytest.raises(DeadlinePassed, match=r"timed out after 0\.05 s"):
            one.wait(2, timeout=0.05)


QUESTIONS = (
    lambda shoal, value: shoal.find(value),
    lambda shoal, value: shoal.find(labels=value),
    lambda shoal, value: shoal.find(options={"avoid": [value]}),
    lambda shoal, value: shoal.place("x", seed=value, key=value),
    lambda shoal, value: shoal.explain("a", node=value),
    lambda shoal, value: shoal.members(states=value),
    lambda shoal, value: shoal.set_labels({"a key": value}),
    lambda shoal, value: shoal.wait(value, timeout=0.01, requirement=value),
    lambda shoal, value: shoal.claim(value),
    lambda shoal, value: shoal.join(value),
)


def test_arguments_of_wrong_types_raise_only_shoal_errors_and_leave_the_agent_working(config):
    """Calls an embedded agent, a client and a replica with arguments of wrong types."""
    with AgentThread(config()) as agent, Client(agent._agent._config.api.socket) as client, client.replica() as replica:
        for shoal in (agent, client, replica):
            for value in (5, True, 2.5, b"x", [], {}, object(), {1: 2}, ["a", 1], range(3)):
                for ask in QUESTIONS:
                    with contextlib.suppress(ShoalError):
                        ask(shoal, value)
            with shoal.hold("c1", ttl_s=None, memory_mb=None) as claim:
                assert claim["granted"]
        assert [node.name for node in agent.find("zone=a")] == ["one"]


def test_a_start_that_fails_raises_in_the_callers_thread(config):
    with AgentThread(config()):
        second = AgentThread(config())
        with pytest.raises(SocketInUse, match=f"pid {os.getpid()}"):
            second.start()
    with pytest.raises(UsageError, match="started already"):
        second.start()
    second.stop()


def test_blocked_calls_raise_agent_closed_when_the_agent_is_stopped_from_outside(config, tmp_path):
    thread = AgentThread(config())
    agent = thread.start()
    changes, raised = agent.changes(), []

    def wait():
        try:
            agent.wait(5, timeout=60)
        except AgentClosed as error:
            raised.append(error)

    waiting = threading.Thread(target=wait)
    waiting.start()
    Client(str(tmp_path / "one.sock")).leave()
    waiting.join(PATIENCE)
    assert [type(error) for error in raised] == [AgentClosed]
    with pytest.raises(AgentClosed):
        until(changes, "an event that never comes")
    thread.stop()
    assert isinstance(thread.error, AgentStopped)


def test_a_callback_brings_changes_to_an_asyncio_loop(config):
    async def main():
        loop, queue = asyncio.get_running_loop(), asyncio.Queue()
        thread = AgentThread(config())
        agent = await asyncio.to_thread(thread.start)
        stop = agent.on_change(lambda change: loop.call_soon_threadsafe(queue.put_nowait, change))
        agent.set_labels({"tier": "gold"})
        async with asyncio.timeout(10):
            while (change := await queue.get()).kind != "record":
                pass
        stop()
        agent.set_labels({"tier": "iron"})
        await asyncio.to_thread(thread.stop)
        return change.keys, queue.qsize()

    assert asyncio.run(main()) == (("tier",), 0)


def test_on_change_rejects_an_async_or_non_callable_callback(config):
    with AgentThread(config()) as agent:
        for call in (asyncio.Queue().put, 3):
            with pytest.raises(UsageError, match="not async"):
                agent.on_change(call)


@pytest.mark.parametrize("error", [ValueError, SystemExit])
def test_exception_in_a_callback_does_not_stop_the_agent(config, error):
    called = threading.Event()

    def fail(_change):
        called.set()
        raise error("the host's own fault")

    with AgentThread(config()) as agent:
        agent.on_change(fail)
        agent.set_labels({"tier": "gold"})
        assert called.wait(PATIENCE)
        agent.set_labels({"tier": "iron"})
        assert agent.find("tier=iron").nodes
        assert agent.wait(1) == 1


def test_blocking_call_from_a_callback_in_the_agents_thread_raises_usage_error(config):
    with AgentThread(config()) as agent:
        raised = []

        def ask(_change):
            try:
                agent.wait(1)
            except UsageError as error:
                raised.append(error)

        with agent.changes() as changes:
            agent.on_change(ask)
            agent.set_labels({"tier": "gold"})
            until(changes, "record")
        agent.set_labels({"tier": "iron"})
        assert raised


async def test_trio_program_can_run_an_agent_thread(config):
    with trio.fail_after(30):
        thread = AgentThread(config())
        agent = await trio.to_thread.run_sync(thread.start)
        assert agent.find("zone=a").nodes
        await trio.to_thread.run_sync(thread.stop)


# Programs from start to end

PROGRAM = """
import os, signal, sys, threading, time
from shoal.agent import AgentThread, Config

config = Config.of({
    "node": {"name": "child", "state_dir": sys.argv[1] + "/child.state"},
    "gossip": {"bind": "127.0.0.1:0", "profile": "local", "seeds": [sys.argv[2]]},
    "api": "none",
    "detect": {"enabled": False},
})
thread = AgentThread(config)
agent = thread.start()
agent.joined(timeout=45)
print("joined", flush=True)
"""


@pytest.fixture
def watcher(config):
    with AgentThread(config()) as agent, agent.changes() as changes:
        yield agent, changes


@pytest.fixture
def program(tmp_path, watcher):
    """Starts a program whose agent joins the `watcher` fixture; `end` is the last part of its code."""
    started = []

    def program(end):
        host, port = watcher[0].address
        text = PROGRAM + textwrap.dedent(end)
        process = subprocess.Popen(
            [sys.executable, "-c", text, str(tmp_path), f"{host}:{port}"],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        started.append(process)
        assert process.stdout.readline() == "joined\n", process.stderr.read()
        return process

    yield program
    for process in started:
        process.kill()
        process.wait(PATIENCE)
        process.stdout.close()
        process.stderr.close()


@pytest.mark.parametrize("end", ["", "raise SystemExit(3)", "raise ValueError('no')"])
def test_agent_leaves_the_cluster_when_the_program_exits(program, watcher, end):
    process = program(end)
    assert until(watcher[1], "left").node.name == "child"
    _, errors = process.communicate(timeout=PATIENCE)
    assert process.returncode == {"": 0, "raise SystemExit(3)": 3}.get(end, 1), errors
    assert "Traceback" not in errors or "ValueError" in errors


def test_ctrl_c_interrupts_the_program_and_the_agent_leaves_the_cluster(program, watcher):
    process = program(
        """
        try:
            with agent.changes() as changes:
                print("polling", flush=True)
                while True:
                    changes.poll(None)
        except KeyboardInterrupt:
            print("interrupted", flush=True)
        """
    )
    assert process.stdout.readline() == "polling\n"
    process.send_signal(signal.SIGINT)
    assert process.stdout.readline() == "interrupted\n"
    assert until(watcher[1], "left").node.name == "child"
    assert process.wait(PATIENCE) == 0


def test_forked_child_inherits_no_agent_lock_and_exits_normally(program, watcher):
    process = program(
        """
        child = os.fork()
        if child == 0:
            try:
                agent.find()
            except Exception as error:
                sys.stdout.write(type(error).__name__ + "\\n")
                sys.stdout.flush()
            thread.stop()
            held = [os.readlink(f"/proc/self/fd/{fd}") for fd in os.listdir("/proc/self/fd") if int(fd) > 2
                    and os.path.exists(f"/proc/self/fd/{fd}")]
            port = agent.address[1]
            sys.stdout.write(f"lock {any('lock' in name for name in held)}\\n")
            sys.exit(0)
        _, status = os.waitpid(child, 0)
        print("child", os.waitstatus_to_exitcode(status), flush=True)
        """
    )
    lines = [process.stdout.readline().strip() for _ in range(3)]
    assert lines == ["AgentClosed", "lock False", "child 0"]
    assert until(watcher[1], "left").node.name == "child"
    assert process.wait(PATIENCE) == 0


def test_settings_of_a_wrong_type_raise_bad_configuration():
    with pytest.raises(BadConfiguration, match="expected a Config, got dict"):
        AgentThread({"api": "none"}).start()
    with pytest.raises(BadConfiguration, match="got str"):
        Config.of("shoal.toml")


def test_client_accepts_path_and_node_objects_and_rejects_non_mapping_options(config, tmp_path):
    with AgentThread(config()), Client(tmp_path / "one.sock") as client:
        with pytest.raises(Refused):
            client.forget(client.show())
        with pytest.raises(UsageError, match="expected a map"):
            client.find(key="user-42", options=3)


def test_events_method_merges_a_multi_page_snapshot_into_one_event(config, monkeypatch):
    monkeypatch.setattr("shoal.agent.api.answer_forms.PAGE_ROWS", 1)
    monkeypatch.setattr("shoal.gossip.membership.leave._LINGER_SECONDS", 0.04)
    with AgentThread(config()) as one, AgentThread(config("two")) as two:
        one.join(two.address)
        assert len(next(one.events())["nodes"]) == 2


def test_unread_events_are_coalesced_and_the_stream_closes_with_the_agent(config, monkeypatch):
    monkeypatch.setattr("shoal.agent.embedding.streams.INITIAL_STREAM_CREDIT", 2)
    with AgentThread(config()) as agent:
        events = agent.events()
        next(events)
        for weight in range(1, 11):
            agent.weight(weight)
        assert len(list(iter(lambda: next(events)["node"]["weight"], 10))) < 9
    with pytest.raises(AgentClosed):
        list(events)


def test_stream_method_rejects_a_non_streaming_call(config):
    with AgentThread(config()) as agent, pytest.raises(UsageError, match="status is not a stream"):
        next(agent.stream("status"))

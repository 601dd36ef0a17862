"""Fixtures for tests of shoal's integrations with distributed runtimes, such as Ray, Dask and Thespian."""

import contextlib
import json
import os
import select
import signal
import subprocess
import sys

import psutil
import pytest

GPUS = {"gpu_nvidia": True, "gpu_count": 2, "gpu_vram_mb": 24576}
# This code is appended to a test's program, to make it a simple REPL. It evaluates each input line as a Python
# expression, and prints the value as JSON.
PROMPT = """
import json, sys
answers, sys.stdout = sys.stdout, sys.stderr  # Ray reports the death of a worker there
print("null", file=answers, flush=True)
for line in sys.stdin:
    try:
        value = eval(line)
    except Exception as error:
        value = f"{type(error).__name__}: {error}"
    print(json.dumps(value), file=answers, flush=True)
"""


@pytest.fixture
def python(directory, clean_environment):
    """Yields a function that runs Python source code in a new process, with pipes for stdin and stdout.

    The program can import modules from the test's temporary `directory`. Its process group is killed after the test.
    """
    started = []

    def python(program, *arguments, on=None):
        """Starts the source code `program`, and returns the process.

        If `on` is an agent, the program runs on that agent's host and uses that agent's API socket.
        """
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        environment = clean_environment(
            PYTHONPATH=str(directory), HOME=str(directory), TMPDIR=str(directory), PYTHONUNBUFFERED="1"
        )
        environment |= {"SHOAL_API_SOCKET": str(on.socket)} if on else {}
        command = [*(on.within if on else ()), sys.executable, "-c", program, *arguments]
        started.append(subprocess.Popen(command, env=environment, start_new_session=True, **pipes))
        return started[-1]

    yield python
    for process in started:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
        process.stdin.close()
        process.stdout.close()


@pytest.fixture
def user(python):
    """Returns a function that starts a Python program on the host of the agent `on`, and waits until its code has run.

    That function returns `evaluate(expression)`, which evaluates a Python expression in the program's process and
    returns the value. An exception is returned as the string "TYPE: MESSAGE".
    """

    def user(program, *arguments, on):
        """Starts Python code on the host of the agent `on`. Returns a function that evaluates expressions there."""
        process = python(program + PROMPT, *arguments, on=on)

        def read_value():
            # Wait with a timeout. The daemons of a runtime such as Ray inherit the pipe, so a crash of the program
            # would not cause an end of file.
            assert select.select([process.stdout], [], [], 120)[0], "the program gave no answer"
            return json.loads(process.stdout.readline())

        def evaluate(expression):
            print(expression, file=process.stdin, flush=True)
            return read_value()

        # The program prints "null" when its own code has run and it is ready for expressions.
        assert read_value() is None
        return evaluate

    return user


@pytest.fixture
def pair(agents, free_port, joined):
    """Starts a cluster of two agents on loopback, and returns both. The second has two simulated GPUs of 24 GiB."""
    one = agents("one").start().ready()
    gossip = {"seeds": [one.address], "bind": f"127.0.0.1:{free_port()}"}
    return joined([one, agents("two", gossip=gossip, labels=GPUS).start()])


@pytest.fixture
def hosts(on_host, joined):
    """Yields a cluster of two agents in separate network namespaces. The second agent has two simulated GPUs.

    Use this fixture for runtimes that look for a non-loopback address.
    """
    one = on_host("one").start().ready()
    two = on_host("two", gossip={"seeds": [one.address]}, labels=GPUS).start().ready()
    # Add a default route on each host, because Thespian uses that route to find its own address. The route leads only
    # to the virtual switch.
    for agent in (one, two):
        subprocess.run([*agent.within, "ip", "route", "add", "default", "dev", "eth0"], check=True)
    yield joined([one, two])
    # Kill every process in the two network namespaces, because runtimes detach their daemons from the program that
    # started them.
    for agent in (one, two):
        listed = subprocess.run(["ip", "netns", "pids", agent.within[-1]], capture_output=True, check=True)
        for pid in listed.stdout.split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)


@pytest.fixture
def check_actors(eventually):
    """Returns a function that tests shoal's `create_actor` with one actor framework, such as Ray or Thespian.

    The function drives a separate program that uses the framework. That program must define:

    - `create(name, **resources)`, which creates an actor. The actor must start a `sleep` process in a new session.
    - `end(name)`, which stops the actor.
    - `where(name)`, which returns the actor's pid, and the node and GPUs that its constructor saw.
    """

    def is_gone(pid):
        with contextlib.suppress(psutil.NoSuchProcess):
            return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
        return True

    def pid_of_sleep_child(pid):
        return next(child.pid for child in psutil.Process(pid).children() if child.name() == "sleep")

    def check(runtime, evaluate, one, two):
        """Checks that actors get their own GPUs, survive an agent's restart, and end together with their claims.

        `runtime` is a name such as "ray". `evaluate` evaluates an expression in a program that uses the runtime. `one`
        and `two` are agents, and `two` has two GPUs.
        """

        def published():
            return len(one.client().find(f"runtime({runtime})")) == 2

        def notes():
            return [claim["note"] for claim in two.client().claims()]

        eventually(published, "the runtime on both nodes")
        # Two actors get one GPU each, and a third actor is refused. "where" returns [pid, node, GPU index].
        for name in "ab":
            assert evaluate(f"create('{name}', gpus=1, require='gpu_nvidia | mlx', note='{name}', ttl_s=30)") is None
        a, b = evaluate("where('a')"), evaluate("where('b')")
        assert sorted([a[1:], b[1:]]) == [["two", "0"], ["two", "1"]]
        child_pids = [pid_of_sleep_child(pid) for pid, *_ in (a, b)]
        assert evaluate("create('c', gpus=1)").startswith("NotReserved: ")

        # Stop the actor "a". That must release its claim and kill its child process, without affecting the actor "b".
        assert evaluate("end('a')") is None
        # The claim has a lease of 30 s. Wait only 20 s, so that mere expiry of the lease cannot pass for a release.
        eventually(lambda: notes() == ["b"] and is_gone(a[0]), "the end of the claim with its actor", within=20)
        assert list(map(is_gone, child_pids)) == [True, False]

        # Crash and restart the agent that has the GPUs. The actor "b" and its claim must survive.
        two.kill()
        two.start().ready()
        eventually(lambda: two.client().find(f"runtime({runtime}), node.name=two"), "the runtime after the restart")
        (kept,) = (claim for claim in two.client().claims() if claim["note"] == "b")
        assert evaluate("where('b')") == b

        # Releasing a claim kills its actor and the actor's child process, but the runtime keeps working.
        assert two.client().release(kept.claim_id)
        eventually(
            lambda: is_gone(b[0]) and is_gone(child_pids[1]), "the end of the actor and its child with the claim"
        )
        assert evaluate("create('e', cpus=0.1, node='two')") is None, "the runtime goes on"
        assert evaluate("end('e')") is None
        # Wait only 20 s for the claim to disappear, so that mere expiry of its lease cannot pass for a release.
        eventually(lambda: not notes(), "the end of the last claim", within=20)

    return check


@pytest.fixture
def check_only_for(eventually):
    """Returns a function that tests that Ray or a similar framework keeps ordinary actors off a dedicated node.

    The setting `only_for = "backup"` dedicates a node to work that explicitly requires "backup", like a Kubernetes
    taint. The function restarts an agent with that setting. Actors that already run on the node must survive.

    The function takes the same arguments as the function of the fixture `check_actors`.
    """

    def check(runtime, evaluate, one, two):
        assert evaluate("create('running', gpus=1)") is None
        running = evaluate("where('running')")
        two.kill()
        two.start(SHOAL_NODE_ONLY_FOR="backup").ready()
        eventually(lambda: one.client().find(f"runtime({runtime}), backup"), "the runtime on the closed node")
        assert evaluate("where('running')") == running

        # The node "two" now accepts only work that requires "backup". It must refuse an actor that does not mention
        # "backup", and also an actor that merely prefers it.
        assert "requires backup" in evaluate("create('refused', gpus=1)")
        assert evaluate("create('stray', cpus=0.1, options={'prefer': [{'requirement': 'backup'}]})") is None
        assert evaluate("create('asking', gpus=1, require='backup')") is None
        assert evaluate("[where('stray')[1], where('asking')[1]]") == ["one", "two"]

    return check

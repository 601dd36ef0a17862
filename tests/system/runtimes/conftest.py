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
# The end of a user's program: it runs each line of its input, and prints the value of an expression.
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
    """Starts a program with pipes, which can import modules of `directory`. Kills it after the test."""
    started = []

    def python(program, *arguments, on=None):
        """`on`: the agent whose host and socket the program uses."""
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
    """Starts a program, and returns a function that evaluates an expression in it."""

    def user(program, *arguments, on):
        process = python(program + PROMPT, *arguments, on=on)

        def answer():
            # A runtime's daemons inherit the pipe, so the program's failure would not end it.
            assert select.select([process.stdout], [], [], 120)[0], "the program gave no answer"
            return json.loads(process.stdout.readline())

        def evaluate(expression):
            print(expression, file=process.stdin, flush=True)
            return answer()

        assert answer() is None
        return evaluate

    return user


@pytest.fixture
def pair(agents, free_port, joined):
    """Starts two nodes; the second has two GPUs of 24 GiB."""
    one = agents("one").start().ready()
    gossip = {"seeds": [one.address], "bind": f"127.0.0.1:{free_port()}"}
    return joined([one, agents("two", gossip=gossip, labels=GPUS).start()])


@pytest.fixture
def hosts(on_host, joined):
    """Starts the same two nodes in network namespaces, for runtimes that look for outside addresses."""
    one = on_host("one").start().ready()
    two = on_host("two", gossip={"seeds": [one.address]}, labels=GPUS).start().ready()
    for agent in (one, two):  # Thespian learns its own address from the default route, which ends at the switch
        subprocess.run([*agent.within, "ip", "route", "add", "default", "dev", "eth0"], check=True)
    yield joined([one, two])
    for agent in (one, two):  # runtimes detach their daemons from the program that starts them
        listed = subprocess.run(["ip", "netns", "pids", agent.within[-1]], capture_output=True, check=True)
        for pid in listed.stdout.split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)


@pytest.fixture
def check_actors(eventually):
    """Checks the promises of `create_actor`, which are the same for all runtimes.

    The program behind `evaluate` has `create(name, **demand)`, `where(name)` and `end(name)`. `where` returns the
    actor's pid, and the node and GPUs that its constructor saw. Each actor starts a `sleep` in a new session.
    """

    def is_gone(pid):
        with contextlib.suppress(psutil.NoSuchProcess):
            return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
        return True

    def check(runtime, evaluate, one, two):
        def published():
            return len(one.client().find(f"runtime({runtime})")) == 2

        def notes():
            return [claim["note"] for claim in two.client().claims()]

        eventually(published, "the runtime on both nodes")
        for name in "ab":
            assert evaluate(f"create('{name}', gpus=1, require='gpu_nvidia | mlx', note='{name}', ttl_s=30)") is None
        a, b = evaluate("where('a')"), evaluate("where('b')")
        assert sorted([a[1:], b[1:]]) == [["two", "0"], ["two", "1"]]
        engines = [next(it.pid for it in psutil.Process(pid).children() if it.name() == "sleep") for pid, *_ in (a, b)]
        assert evaluate("create('c', gpus=1)").startswith("NotReserved: ")

        assert evaluate("end('a')") is None
        # Sooner than a lease would expire.
        eventually(lambda: notes() == ["b"] and is_gone(a[0]), "the end of the claim with its actor", within=20)
        assert list(map(is_gone, engines)) == [True, False]

        two.kill()
        two.start().ready()
        eventually(lambda: two.client().find(f"runtime({runtime}), node.name=two"), "the runtime after the restart")
        (kept,) = (claim for claim in two.client().claims() if claim["note"] == "b")
        assert evaluate("where('b')") == b

        assert two.client().release(kept.claim_id)
        eventually(lambda: is_gone(b[0]) and is_gone(engines[1]), "the end of the actor and its child with the claim")
        assert evaluate("create('e', cpus=0.1, node='two')") is None, "the runtime goes on"
        assert evaluate("end('e')") is None
        # Sooner than a lease would expire.
        eventually(lambda: not notes(), "the end of the last claim", within=20)

    return check


@pytest.fixture
def check_only_for(eventually):
    """Restarts the second node with `only_for`, and checks who gets it. The arguments are as for `check_actors`."""

    def check(runtime, evaluate, one, two):
        assert evaluate("create('running', gpus=1)") is None
        running = evaluate("where('running')")
        two.kill()
        two.start(SHOAL_NODE_ONLY_FOR="backup").ready()
        eventually(lambda: one.client().find(f"runtime({runtime}), backup"), "the runtime on the closed node")
        assert evaluate("where('running')") == running

        assert "requires backup" in evaluate("create('refused', gpus=1)")
        assert evaluate("create('stray', cpus=0.1, options={'prefer': [{'requirement': 'backup'}]})") is None
        assert evaluate("create('asking', gpus=1, require='backup')") is None
        assert evaluate("[where('stray')[1], where('asking')[1]]") == ["one", "two"]

    return check

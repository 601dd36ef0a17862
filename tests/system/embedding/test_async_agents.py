"""`aio.open_agent` and `aio.open_local_agent`: which agent they give, and that they leave no process."""

import contextlib
import signal
import subprocess
import sys
import tempfile
from functools import partial

import psutil
import pytest
import structlog
import trio
from either_loop import Trio, in_both_loops
from shoal.agent import Config, aio
from shoal.agent.errors import AddressInUse, BadConfiguration, DeadlinePassed

from tests.deadlines import PATIENCE


def config(socket=None, **gossip):
    settings = {"node": {"name": "app"}, "gossip": {"bind": "127.0.0.1:0", **gossip}, "detect": {"enabled": False}}
    return Config.of(settings | {"api": {"socket": str(socket)} if socket else "none"})


def own_agents():
    found = []
    for child in psutil.Process().children():
        with contextlib.suppress(psutil.Error):
            if "embedding.child" in " ".join(child.cmdline()):
                found.append(child)
    return found


async def stay_in(loop, block):
    async with block:
        await loop.sleep(PATIENCE)


@in_both_loops
async def test_embedded_agent_is_shared_by_nested_blocks_and_leaves_the_cluster_on_cancellation(
    loop, agents, directory
):
    seed = agents("seed").start().ready()
    settings = config(directory / "app.sock", seeds=[seed.address])
    running = []

    async def program():
        async with aio.open_local_agent(settings) as shoal:
            async with aio.open_local_agent(settings) as shared:
                await shared.joined()
            assert type(shoal) is type(shared) is aio.Client
            assert len(await shoal.members()) == 2
            await loop.until(lambda: "app" in seed.living())
            running.extend(own_agents())
            await loop.sleep(PATIENCE)

    assert await loop.cancel(program, after=partial(loop.until, lambda: running))
    assert [child.is_running() for child in running] == [False]
    await loop.until(lambda: seed.states()["app"] == "left")


async def test_open_local_agent_uses_a_running_system_agent_that_has_no_seeds(agents, capfd):
    structlog.reset_defaults()  # after another test's `capture_logs`, the warning would go there
    service = agents("service").start().ready()
    async with aio.open_local_agent(config(service.socket, cluster="lab")) as shoal:
        await shoal.joined()
        assert (await shoal.show()).name == "service"
        assert not own_agents()
    assert "agent.other_cluster" in capfd.readouterr().err


async def test_joined_call_blocks_until_a_late_seed_node_starts(agents, free_port):
    address = f"127.0.0.1:{free_port()}"
    async with aio.Client(agents("early", gossip={"seeds": [address]}).start().ready().socket) as shoal:
        with pytest.raises(DeadlinePassed, match=r"joined no cluster after 0\.1 s"):
            await shoal.joined(0.1)
        agents("seed", gossip={"bind": address}).start()
        await shoal.joined()
        assert len(await shoal.members()) == 2


@in_both_loops
async def test_cancelling_a_hung_agent_start_leaves_no_process_or_directory(loop, directory, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    monkeypatch.setattr("shoal.agent.embedding.child_start._PROGRAM", "import signal; signal.pause() # embedding.child")
    for moment in (partial(loop.sleep, 0), partial(loop.until, own_agents)):
        assert await loop.cancel(partial(stay_in, loop, aio.open_agent(config())), after=moment)
        assert not own_agents()
        assert not list(directory.iterdir())


@in_both_loops
async def test_open_local_agent_can_be_cancelled_while_the_system_agent_is_frozen(loop, agents, monkeypatch):
    service = agents("service").start().ready()
    service.send(signal.SIGSTOP)
    started = []
    monkeypatch.setattr("shoal.agent.embedding.local_choice._RESPONSE_TIMEOUT_SECONDS", 3600)
    monkeypatch.setattr(
        "shoal.agent.embedding.child_start._spawn_agent_and_wait_until_ready", lambda *given: started.append(given)
    )
    block = aio.open_local_agent(config(service.socket))
    assert await loop.cancel(partial(stay_in, loop, block), after=partial(loop.sleep, 0.1))
    assert not started


@pytest.mark.big
async def test_open_agent_raises_the_original_error_when_the_start_fails(agents):
    with pytest.raises(BadConfiguration, match="expected a Config, got dict"):
        await stay_in(trio, aio.open_agent({}))
    with pytest.raises(AddressInUse):
        await stay_in(trio, aio.open_agent(config(bind=agents("other").start().address)))
    assert not own_agents()


@pytest.mark.big
async def test_concurrent_open_local_agent_calls_share_one_agent(directory):
    loop = Trio()
    ids = []

    async def library():
        async with aio.open_local_agent(config(directory / "app.sock")) as shoal:
            ids.append((await shoal.show()).node_id)
            await loop.until(lambda: len(ids) == 2)

    await loop.together(library, library)
    assert ids[0] == ids[1]


ASYNCIO_PROGRAM = """
import asyncio, sys
from shoal.agent import Config, aio

async def main():
    settings = {"api": {"socket": sys.argv[1]}, "gossip": {"bind": "127.0.0.1:0"}, "detect": {"enabled": False}}
    async with aio.open_local_agent(Config.of(settings)) as shoal, shoal.replica() as replica:
        async with shoal.reserve(memory="1MiB"), shoal.published("toy", "one", "handle", health=lambda: True):
            await asyncio.gather(shoal.find(), replica.find(), anext(shoal.watch()))
        print("trio" in sys.modules, flush=True)
        sys.stdin.read()

asyncio.run(main())
"""


def asyncio_program(socket):
    command = [sys.executable, "-c", ASYNCIO_PROGRAM, socket]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def test_an_asyncio_program_imports_no_trio(agents):
    with asyncio_program(agents("service").start().ready().socket) as program:
        assert program.communicate(timeout=PATIENCE)[0] == "False\n"


@pytest.mark.big
async def test_second_programs_agent_keeps_working_after_the_first_program_exits(directory, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(directory / "state"))
    socket = directory / "first.sock"
    with asyncio_program(socket) as program:
        program.stdout.readline()
        async with aio.Client(socket) as first, aio.open_local_agent(config(socket)) as shoal:
            async with aio.open_local_agent(config(socket, bind=(await first.show()).addr)) as without_port:
                assert without_port.socket_path == first.socket_path
            await shoal.wait(2)
            program.communicate(timeout=PATIENCE)
            await Trio().until(partial(is_alone, shoal))
            server = [sys.executable, "-m", "http.server", "--bind", "127.0.0.1", "{port}"]
            async with shoal.supervise("web", count=1, command=server, drain_time=0) as supervisor:
                (worker,) = await supervisor.wait(PATIENCE)
            await shoal.cancel(worker.claim_id)
            await shoal.wait_drained("app")


async def is_alone(shoal):
    return [node.name for node in await shoal.members(states=["alive"])] == ["app"]


INTERRUPTED = """
import asyncio, sys, trio
from shoal.agent import Config, aio

async def main():
    settings = {"api": "none", "gossip": {"bind": "127.0.0.1:0"}, "detect": {"enabled": False}}
    async with aio.open_agent(Config.of(settings)) as shoal, shoal.reserve(memory="1MiB"):
        print(flush=True)
        await shoal.wait(50)

try:
    eval(sys.argv[1])
except KeyboardInterrupt:
    print("interrupted")
"""


@pytest.mark.big
@pytest.mark.parametrize("run", ["asyncio.run(main())", "trio.run(main)"])
def test_ctrl_c_reaches_the_program_and_stops_its_agent(run):
    with psutil.Popen([sys.executable, "-c", INTERRUPTED, run], stdout=subprocess.PIPE, text=True) as program:
        program.stdout.readline()
        (child,) = program.children()
        program.send_signal(signal.SIGINT)
        assert program.stdout.readline() == "interrupted\n"
        assert not child.is_running()

"""A program of the last release goes on when it first uses a part of the library after an upgrade in place."""

import subprocess
import sys

import scene
from installation import Installation
from releases import RELEASES, TODAY

from tests.system.conftest import PATIENCE

PROGRAM = """
import asyncio, sys, threading
from shoal.agent import Client, __version__

shoal = Client(sys.argv[1])
shoal.find("")
print(__version__, flush=True)
sys.stdin.readline()

async def ask():
    from shoal.agent import aio

    async with aio.Client(sys.argv[1]) as client:
        return (await client.status())["name"], (await client.find(""))[0].name

print(*asyncio.run(ask()))
with shoal.replica() as replica:
    print(replica.find("")[0].name)
started = threading.Event()
with shoal.supervise("web", count=1, start=lambda **_: started.set(), report=lambda _: None):
    print(started.wait())
"""


def test_the_asyncio_client_a_replica_and_a_supervisor_load_into_an_old_program(agents, directory):
    site = Installation(directory)
    site.install(RELEASES[-1])
    (agent,) = scene.start(agents, directory, box=(TODAY, scene.GPU_BOX))
    line = [*site.command[:2], sys.executable, "-c", PROGRAM, agent.socket]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen(line, env=site.variables, cwd=directory, **pipes) as program:
        try:
            assert program.stdout.readline().strip() != agent.status()["version"]
            site.install(TODAY)
            printed, _ = program.communicate("\n", 3 * PATIENCE)
        finally:
            program.kill()
    assert printed.split() == ["box", "box", "box", "True"]

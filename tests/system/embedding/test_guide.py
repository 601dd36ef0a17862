"""The actor runtime of the guide, as three processes without the service or ssh."""

import contextlib
import select
import subprocess
import sys
import time
import uuid

import pages
import pytest
from fake_nvidia import FakeDriver, gpu
from shoal.agent.net.udp import bind_pair

PATIENCE = 90
WORDS = [f"word{number}" for number in range(30)]
SETTINGS = """
api = "none"
node = {{ name = "{name}" }}
gossip = {{ bind = "127.0.0.1:{port}", seeds = {seeds}, profile = "local" }}
log = {{ level = "warning" }}
"""
SIMULATED = """
detect = {{ enabled = false }}
labels = {{ ram_mb = 65536, cpu_count = 8, gpu_nvidia = true, gpu_count = 2, gpu_vram_mb = {vram} }}
"""


def free_port():
    udp, tcp = bind_pair("127.0.0.1", 0)
    with udp.sock, tcp:
        return tcp.getsockname()[1]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Starts one process of the runtime. The first is the seed. Without `vram`, it detects its GPUs."""
    (block,) = pages.left_to(__file__, "docs/guides/embed.md")
    (tmp_path / "tiny.py").write_text(block.text)
    monkeypatch.setenv("SHOAL_API_SOCKET", str(tmp_path / "no-service.sock"))
    seeds = []

    def run(name, vram=None, joins=()):
        port, settings = free_port(), SETTINGS + (SIMULATED if vram else "")
        seeds.extend(joins)
        (tmp_path / name).write_text(settings.format(name=name, port=port, seeds=seeds, vram=vram))
        seeds.append(f"127.0.0.1:{port}")
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        process = stack.enter_context(subprocess.Popen([sys.executable, "tiny.py", name], cwd=tmp_path, **pipes))
        stack.callback(process.kill)
        return process

    with contextlib.ExitStack() as stack:
        yield run


def counts(process):
    """Types all words. Returns the count and the node of each."""
    answers = []
    for word in WORDS:
        print(word, file=process.stdin, flush=True)
        assert select.select([process.stdout], [], [], PATIENCE)[0], "no answer"
        _, count, _, node = process.stdout.readline().split()
        answers.append((int(count), node))
    return answers


def test_actors_are_placed_by_hardware_found_by_key_and_replaced(run):
    # The first process gets both actors, and is the acting supervisor.
    first = run("first", vram=24576)
    assert set(counts(first)) == {(1, "first")}
    small, spare = run("small", vram=8192), run("spare", vram=24576)
    assert set(counts(small)) == {(2, "first")}
    assert set(counts(spare)) == {(3, "first")}

    first.kill()
    until = time.monotonic() + PATIENCE
    while not select.select([small.stdout], [], [], 0.5)[0]:  # a word that reaches no actor gets no answer
        assert time.monotonic() < until
        print("anybody", file=small.stdin, flush=True)
    assert small.communicate(timeout=PATIENCE)[0].startswith("anybody 1 on spare")
    assert set(counts(spare)) == {(1, "spare")}
    spare.communicate(timeout=PATIENCE)
    assert (small.returncode, spare.returncode) == (0, 0)


@pytest.mark.needs("cc")
def test_actors_get_the_gpus_of_an_owner_that_lacks_the_runtime(run, agents, directory, monkeypatch):
    driver = FakeDriver(directory / "driver", *(gpu(f"GPU-{uuid.uuid4()}") for _ in range(2)))
    owner = agents("owner", detect={"enabled": True}).start(**driver.environment).ready()
    for name, value in driver.environment.items():
        monkeypatch.setenv(name, value)
    with owner.client() as shoal:
        with shoal.reserve(gpus=2):  # so the first start waits in line, and names no node
            guest, until = run("guest", joins=[owner.address]), time.monotonic() + PATIENCE
            while not shoal.claims(all=True).waiters:
                assert time.monotonic() < until
                time.sleep(0.1)
        assert set(counts(guest)) == {(1, "guest")}
        assert len(shoal.claims()) == 2

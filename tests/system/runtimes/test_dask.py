"""Dask: a worker joins by a flag or a plugin, and an actor has its claim for as long as it lives."""

from functools import partial

import pytest
from shoal.agent import supervise
from shoal.agent.errors import BadArgument

from tests.deadlines import PATIENCE

pytest.importorskip("distributed", reason="Dask is not installed: pip install distributed")

DASK = "from dask.__main__ import main; main()"
USER = """
import os, subprocess, sys
import distributed
from shoal.agent.integrations.dask import ShoalPlugin, create_actor, end_actor

class Counter:
    count = 0

    def __init__(self, start):
        self.count = start
        self.engine = subprocess.Popen(["sleep", "200"], start_new_session=True)
        self.seen = [os.getpid(), os.environ["SHOAL_NODE"], os.environ["CUDA_VISIBLE_DEVICES"]]

    def where(self):
        return self.seen

    async def add(self, number):
        self.count += number

dask, actors = distributed.Client(sys.argv[1], timeout=60), {}
dask.wait_for_workers(2)

def create(name, **wanted):
    actors[name] = create_actor(dask, Counter, [40], **wanted)

def where(name):
    return actors[name].where().result()

def end(name):
    end_actor(actors[name])
"""


@pytest.mark.parametrize("is_wrapped", [False, True])
def test_supervisor_refuses_a_dask_actor_instead_of_retrying(agents, is_wrapped):
    from shoal.agent.integrations.dask import create_actor

    direct = partial(create_actor, None, object)
    start = (lambda **keywords: direct(**keywords)) if is_wrapped else direct  # noqa: PLW0108
    socket = agents("one", labels={"cpu_count": 2}).start().ready().socket
    with (
        pytest.raises(BadArgument, match="a Dask actor cannot be a supervised worker") as refusal,
        supervise("counter", count=1, start=start, cpus=1, socket_path=socket) as supervisor,
    ):
        supervisor.wait(PATIENCE)
    assert "ShoalCluster" in refusal.value.hint


@pytest.mark.long
def test_dask_actor_holds_its_claim_for_as_long_as_it_runs(
    pair, python, user, free_port, check_actors, check_only_for, eventually
):
    one, two = pair
    local, port = ("--host", "127.0.0.1", "--no-dashboard"), str(free_port())
    python(DASK, "scheduler", *local, "--dashboard-address", "127.0.0.1:0", "--port", port)
    worker = ("worker", f"127.0.0.1:{port}", *local, "--dashboard-address", "127.0.0.1:0", "--nthreads", "3")
    python(DASK, *worker, "--no-nanny", on=one)
    python(DASK, *worker, "--resources", "LICENCE=2", "--preload", "shoal.agent.integrations.dask", on=two)
    evaluate = user(USER, f"127.0.0.1:{port}", on=one)

    (published,) = two.client().show().runtimes
    assert (published.slots, published.labels["LICENCE"], one.client().show().runtimes) == (3, 2, ())
    assert evaluate("dask.register_plugin(ShoalPlugin()) and None") is None
    check_actors("dask", evaluate, one, two)

    assert evaluate("create('d', memory='1MiB', node='one')") is None
    assert evaluate("where('d')")[1:] == ["one", ""]
    assert evaluate("[actors['d'].add(2).result(), actors['d'].count]") == [None, 42]
    assert evaluate("actors['d'].add('x').result()").startswith("TypeError: unsupported operand")
    assert evaluate("create_actor(dask, Counter, gpus=1, wait=20)").startswith("TypeError: Counter.__init__() missing")
    # Sooner than a lease would expire.
    eventually(lambda: two.client().claims() == [], "the end of the claim of an actor that failed to start", within=20)
    check_only_for("dask", evaluate, one, two)

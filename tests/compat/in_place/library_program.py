"""A program that uses one part of the library before an upgrade, and another after it. It makes only released calls.

Its arguments: the socket of the agent `gpu-box`, the step before the upgrade, and the steps after it.
"""

import contextlib
import functools
import sys
import threading

SOCKET, BEFORE, *AFTER = sys.argv[1:]
WORK = "ollama run llama3:8b"
still_open = contextlib.ExitStack()


@functools.cache
def open_client():
    from shoal.agent import Client

    return still_open.enter_context(Client(SOCKET))


@functools.cache
def open_replica():
    return still_open.enter_context(open_client().replica())


@functools.cache
def open_thread():
    from shoal.agent import AgentThread, Config

    gpu = {"gpu_nvidia": True, "gpu_count": 1, "gpu_vram_mb": 24564, "tool_ollama": True}
    settings = {"node": {"name": "gpu-box"}, "gossip": {"bind": "127.0.0.1:0"}, "detect": {"enabled": False}}
    settings |= {"labels": {"cpu_count": 8, "ram_mb": 65536, **gpu}, "api": "none", "log": {"level": "error"}}
    return still_open.enter_context(AgentThread(Config.of(settings)))


def open_aio():
    from shoal.agent import aio

    return aio.Client(SOCKET)


def open_placement():
    from shoal.placement import Task

    return Task()


def query(shoal):
    assert shoal.find("gpu_nvidia")[0].name == "gpu-box"
    assert shoal.find_suitable_nodes("gpu_nvidia", limit=1)[0].labels["gpu_nvidia"]
    assert not shoal.find("gpu[model=T4], gpu_count>=9")
    assert shoal.place(WORK).node.name == "gpu-box"
    assert shoal.place({"requirement": "gpu_nvidia"}, cpus=1).node.name == "gpu-box"
    assert shoal.explain("gpu_count>=9").excluded
    assert shoal.members()
    assert not shoal.workers("nobody")


def query_and_claim(shoal):
    query(shoal)
    with shoal.reserve(cpus=1, node="gpu-box") as claim, shoal.published("late", claim.claim_id, "handle"):
        assert claim.node == "gpu-box"
    shoal.set_labels({"upgraded": True})


def use_client():
    query_and_claim(open_client())


def use_replica():
    query(open_replica())


def use_thread():
    query_and_claim(open_thread())


def use_aio():
    import asyncio

    async def main():
        async with open_aio() as shoal:
            assert (await shoal.find("gpu_nvidia"))[0].name == "gpu-box"
            assert (await shoal.place(WORK)).node.name == "gpu-box"
            async with shoal.reserve(cpus=1) as claim, shoal.published("late", claim.claim_id, "handle"):
                assert not claim.lost.is_set()
            async for change in shoal.watch():
                assert change.nodes
                break

    asyncio.run(main())


def use_placement():
    from shoal import placement
    from shoal.capabilities import NodeCapabilities

    labels = NodeCapabilities({"cpu_count": 8, "ram_mb": 65536, "tool_go": True, "tool_git": True})
    nodes = [
        placement.NodeRecord(node_id="a", capabilities=labels, vitals=placement.NodeVitals(ram_available_mb=60000))
    ]
    task = placement.infer_requirements("go build ./...").task
    assert placement.select_best_node(nodes, task).chosen[0].name == "a"
    assert "a" in repr(placement.select_best_node(nodes, task))
    (best,) = placement.rank_candidates(placement.filter_candidates(nodes, task).eligible, task)
    assert placement.compute_task_fit_score(best, task) > 0
    assert placement.explain_placement(nodes, task).eligible


def use_supervisor():
    started = threading.Event()
    with open_client().supervise("web", count=1, start=lambda **_: started.set(), report=lambda _: None):
        started.wait()


def use_aio_replica_and_supervisor():
    import asyncio

    async def main():
        started = asyncio.Event()

        async def start(**_):
            started.set()

        async with open_aio() as shoal, shoal.replica() as replica:
            assert (await replica.place(WORK)).node.name == "gpu-box"
            async with shoal.supervise("chat", count=1, start=start, report=lambda _: None):
                await started.wait()

    asyncio.run(main())


with still_open:
    globals()[BEFORE]()
    print("waiting for the upgrade", flush=True)
    sys.stdin.readline()
    for step in AFTER:
        globals()[step]()
print("done")

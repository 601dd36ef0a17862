"""Clusters of Dask and Ray whose nodes are jobs. Both look for outside addresses, so their network leads nowhere."""

import json
from importlib.util import find_spec

import psutil
import pytest

pytestmark = [pytest.mark.big, pytest.mark.root]
needs_ray = pytest.mark.skipif(find_spec("ray") is None, reason="Ray is not installed")

DASK = """
import json, os, pathlib, time
import distributed
from shoal.agent import Client
from shoal.agent.integrations.dask import ShoalCluster

def place():
    return [os.environ["SHOAL_NODE"], os.environ["CUDA_VISIBLE_DEVICES"]]

def until(holds):
    while not holds():
        time.sleep(0.1)

def claims():
    return len(Client().claims(node="away"))
"""
RAY = """
import json, os, pathlib, sys, time
import ray

@ray.remote(num_gpus=1)
class Holder:
    def place(self):
        return [os.environ["SHOAL_NODE"], os.environ["CUDA_VISIBLE_DEVICES"], os.environ.get("RANK")]

    def fail(self):
        raise ValueError("the loss is NaN")

ray.init()
total = ray.cluster_resources()
holders = [Holder.remote() for _ in range(int(total["GPU"]))]
places = sorted(ray.get([each.place.remote() for each in holders]))
pathlib.Path("result").write_text(json.dumps([total["CPU"], total.get("object_store_memory"), places]))
if "fail" in sys.argv:
    ray.get(holders[-1].fail.remote())
time.sleep(300 * ("stay" in sys.argv))
"""


@pytest.fixture
def user(closed_user):
    return closed_user


def test_documented_dask_example_returns_the_expected_results(user):
    with user.only_away():
        assert user.python(*user.examples("Dask")) == [1, 2, 3]


def test_dask_scales_and_adapts_and_leaves_no_claim(user):
    program = """
with ShoalCluster(1, gpus=1, cpus=2, memory="1GiB", node="away", ttl="5m") as cluster, cluster.get_client() as client:
    cluster.scale(3)  # one more than fits
    client.wait_for_workers(2)
    assert [claim["ttl_s"] for claim in Client().claims(node="away")] == [300, 300]
    workers = client.scheduler_info()["workers"]
    told = [sorted(client.run(place).values()), [[each["nthreads"], each["memory_limit"]] for each in workers.values()]]
    told += [[address[:4] for address in workers], repr(client.submit(divmod, 1, 0).exception())]
    assert set(client.run(lambda dask_worker: dask_worker.http_server.address).values()) == {"127.0.0.1"}
    def socket_class_and_need_of_shoal():
        import ssl, sys
        return ssl.SSLContext.sslsocket_class.__name__, "shoal" in sys.modules
    assert set(client.run(socket_class_and_need_of_shoal).values()) == {("_ErrorClearingSocket", False)}
    cluster.adapt(maximum=1, interval="100ms")
    until(lambda: claims() == 0)
    told.append(client.submit(place).result()[0])
print(json.dumps([*told, claims()]))
"""
    places, sizes, protocols, error, node, claims = user.python(DASK + program)
    assert places == [["away", "0"], ["away", "1"]]
    assert (sizes, protocols) == ([[2, 1 << 30]] * 2, ["tls:"] * 2)
    assert error.startswith("ZeroDivisionError")
    assert (node, claims) == ("away", 0)


def test_dask_worker_is_submitted_with_lost_after(user):
    program = """
from shoal.agent.integrations import dask_cluster

batches, submit_batch = [], dask_cluster.submit_batch
dask_cluster.submit_batch = lambda agent, batch, tasks: batches.append(batch) or submit_batch(agent, batch, tasks)
with ShoalCluster(1, node="away", security=False, lost_after="2m"):
    until(lambda: batches)
print(json.dumps([batch.lost_after_s for batch in batches]))
"""
    assert user.python(DASK + program) == [120]


def test_dask_cluster_refuses_an_infeasible_request_and_logs_a_failing_worker(user):
    program = """
import logging
try:
    ShoalCluster(gpus=64)
except Exception as error:
    told = [type(error).__name__]
logging.getLogger("distributed.deploy.shoal").addFilter(lambda record: told.append(record.getMessage()))
with ShoalCluster(1, node="away", security=False, worker_options={"no_such_option": 1}):
    until(lambda: len(told) == 2)
print(json.dumps(told))
"""
    refusal, failure = user.python(DASK + program)
    assert refusal == "NotReserved"
    assert "exit code 1; see shoal logs" in failure


@pytest.mark.parametrize("end", ["pass", "os.kill(os.getpid(), 9)"])
def test_dask_claims_are_released_when_the_program_exits_without_closing_the_cluster(user, end):
    user.write(
        "program.py", f"{DASK}\ncluster = ShoalCluster(1, gpus=1, node='away')\ncluster.wait_for_workers(1)\n{end}"
    )
    user.run("python program.py", fails=end != "pass")
    user.await_claims(0)


def ray_processes(user):
    """Returns the processes of Ray that the jobs of this lab have started."""
    ours = str(user.lab.directory)
    found = psutil.process_iter(["name", "environ", "status"])
    return [
        each.info["name"]
        for each in found
        if (each.info["environ"] or {}).get("SHOAL_API_SOCKET", "").startswith(ours)
        and "SHOAL_CLAIM" in each.info["environ"]
    ]


@pytest.fixture
def example(user):
    user.write("train.py", RAY)
    return user.examples("Ray")[0].strip()


@needs_ray
def test_documented_ray_example_uses_the_gpus_of_both_nodes_and_releases_all_claims(user, example):
    user.run(example)
    cpus, _, places = json.loads(*user.read("result"))
    assert (cpus, places) == (8, [[node, gpu, None] for node in ("away", "home") for gpu in "01"])
    assert (user.lab.claims(), ray_processes(user)) == ([], [])


@needs_ray
def test_two_ray_nodes_share_a_machine_and_an_error_reaches_the_caller(user, example):
    line = example.replace("--gpus 2 --cpus 4", "--gpus 1 --cpus 1 --memory 1000MiB --avoid home")
    assert "ValueError: the loss is NaN" in user.run(f"{line} fail", fails=True)[1]
    assert json.loads(*user.read("result")) == [2, 600 << 20, [["away", "0", None], ["away", "1", None]]]
    assert (user.lab.claims(), ray_processes(user)) == ([], [])


@needs_ray
def test_cancelling_a_ray_job_stops_all_ray_processes_and_releases_the_claims(user, example):
    job = user.run(example.replace("shoal exec", "shoal submit").replace("--cpus 4", "--cpus 2") + " stay")[0].strip()
    user.eventually(lambda: user.read("result"), "the script", within=180)
    assert ray_processes(user)
    user.run(f"shoal cancel {job}; shoal wait --job {job}", fails=True)
    assert (user.tasks(job)[0]["state"], user.lab.claims(), ray_processes(user)) == ("cancelled", [], [])

"""Ray: its nodes join with one line, and an actor has its claim for as long as it lives.

Ray looks for outside addresses, so it runs only in network namespaces that lead nowhere.
"""

import psutil
import pytest

pytest.importorskip("ray", reason="Ray is not installed: pip install ray")

RAY = "from ray.scripts.scripts import main; main()"
# CUDA reads its variables at its first call, which is often at an import.
TRAINING = """
import os
AT_IMPORT = os.environ.get("CUDA_VISIBLE_DEVICES")

class Trainer:
    def gpus(self):
        return AT_IMPORT
"""
USER = """
import os, signal, subprocess, sys, time
import ray, training
from shoal.agent import Client
from shoal.agent.integrations.ray import create_actor, join

@ray.remote(max_restarts=3, num_gpus=1)
class Worker:
    def __init__(self, greeting):
        self.engine = subprocess.Popen(["sleep", "200"], start_new_session=True)
        self.seen = [os.getpid(), os.environ["SHOAL_NODE"], os.environ["CUDA_VISIBLE_DEVICES"]]

    def where(self):
        return self.seen if os.environ["CUDA_VISIBLE_DEVICES"] == self.seen[2] else None

    def hire(self):
        Helper.options(name="helper", lifetime="detached").remote()
        return self.engine.pid

@ray.remote(num_cpus=0)
class Helper:
    def pid(self):
        return os.getpid()

class Saver:
    def __init__(self, path):
        def save(*_):
            time.sleep(9)  # longer than the claim of a published actor lasts by default
            with open(path, "w") as file:
                print(len(Client(socket_path).claims()), file=file)
            os._exit(0)

        socket_path = os.environ["SHOAL_API_SOCKET"]
        signal.signal(signal.SIGTERM, save)

ray.init(sys.argv[1], _node_ip_address=sys.argv[1].partition(":")[0], log_to_driver=False)
while len(ray.nodes()) < 2:
    time.sleep(0.1)
actors = {}

def create(name, **wanted):
    actors[name] = create_actor(Worker, ["hello"], **wanted)

def where(name):
    return ray.get(actors[name].where.remote())

def end(name):
    del actors[name]
"""


@pytest.mark.big
def test_ray_actor_holds_its_claim_for_as_long_as_it_runs(
    network, hosts, python, user, check_actors, check_only_for, monkeypatch, directory, eventually
):
    (directory / "training.py").write_text(TRAINING)
    monkeypatch.setenv("RAY_USAGE_STATS_ENABLED", "0")
    monkeypatch.setenv("RAY_AUTH_MODE", "disabled")
    one, two = hosts
    head = f"{network.hosts['one'].v4}:6379"
    for agent, role in ((one, ("--head", "--include-dashboard=false")), (two, ("--address", head))):
        sizes = ("--num-cpus=1", "--object-store-memory=100000000")
        node = python(
            RAY, "start", *role, *sizes, "--node-ip-address", network.hosts[agent.name].v4, "--block", on=agent
        )
        assert any("Ray runtime started" in line for line in node.stdout)
    evaluate = user(USER, head, on=one)

    # In one expression, so that gossip has no time to catch up after the call.
    assert evaluate("[join(), len(Client().find('runtime(ray)'))]") == [["one", "two"], 2]
    assert evaluate("join()") == ["one", "two"]
    assert [runtime.slots for runtime in two.client().show().runtimes] == [1]
    assert evaluate("ray.get((actor := create_actor(training.Trainer, gpus=2)).gpus.remote())") == "0,1"
    assert evaluate("(actor := None)") is None
    eventually(lambda: not two.client().claims(), "the end of its claim")
    check_actors("ray", evaluate, one, two)

    assert evaluate("create('f', gpus=1)") is None
    engine = psutil.Process(evaluate("ray.get(actors['f'].hire.remote())"))
    helper = evaluate(ask_helper := "ray.get(ray.get_actor('helper').pid.remote())")
    assert evaluate("ray.kill(actors['f'])") is None
    eventually(lambda: not two.client().claims(), "the end of the killed actor's claim")
    assert not engine.is_running() or engine.status() == psutil.STATUS_ZOMBIE
    assert evaluate(ask_helper) == helper, "it has the actor's variables, but belongs to Ray"

    for name, publish in (("worker", "save"), ("plain", None)):
        saved, wanted = directory / name, {"gpus": 2, "claim_id": name, "publish": publish, "grace": 20}
        assert evaluate(f"actors.update(s=create_actor(Saver, [{str(saved)!r}], **{wanted}))") is None
        assert two.client().cancel(name) > 20
        with two.client().reserve(gpus=2, wait=19):
            assert saved.read_text() == "1\n", "the actor saves under its claim, and only then are its GPUs granted"

    check_only_for("ray", evaluate, one, two)

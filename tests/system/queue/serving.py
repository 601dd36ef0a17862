"""The user's programs for tests of supervised workers. They run on `machines`, in network namespaces.

    serving.py KIND join HEAD        joins Ray or Thespian
    serving.py KIND supervise HEAD   keeps two workers
    serving.py KIND call HEAD        calls them until the file `stop` exists, and keeps its counts in `counts`

KIND is http, llama, ray or thespian. HEAD is the address of the first machine.
"""

import itertools
import json
import os
import sys
import threading
import time
import urllib.request
from collections import Counter
from functools import partial
from pathlib import Path

from shoal.agent import Client, supervise
from thespian.actors import Actor, ActorSystem

NAME = "hello"
# Seconds after which a caller tries the next worker.
PATIENCE = 5


class Greeter(Actor):
    def __init__(self):
        time.sleep(1)

    def receiveMessage(self, message, sender):  # noqa: N802
        if message == "hello":
            time.sleep(0.05)
            self.send(sender, os.environ["SHOAL_NODE"])


class RayGreeter:
    def hello(self):
        time.sleep(0.05)
        return os.environ.get("SHOAL_NODE")


def start_ray(site):
    """Runs in the test: starts Ray on all machines, with its defaults."""
    head, logged = site.alpha.host.v4, ">ray.log 2>&1 || { cat ray.log; exit 1; }"  # its daemons would keep a pipe open
    for machine in site.machines:
        first = f"--head --include-dashboard=false --temp-dir {site.local}/ray"
        role = first if machine is site.alpha else f"--address {head}:6379"
        sizes = f"--num-cpus=1 --object-store-memory=100000000 --node-ip-address {machine.host.v4}"
        machine.run(f"RAY_USAGE_STATS_ENABLED=0 RAY_AUTH_MODE=disabled ray start {role} {sizes} {logged}")
    site.alpha.run(line(site, "ray", "join"))


def line(site, kind, step):
    """Runs in the test: returns the command for one step."""
    return f"exec python {__file__} {kind} {step} {site.alpha.host.v4} >>{step}.log 2>&1"


def connected_ray(head):
    os.environ["RAY_AUTH_MODE"] = "disabled"
    import ray

    ray.init(f"{head}:6379", _node_ip_address=head, log_to_driver=False)
    return ray


def thespian_system(head):
    return ActorSystem("multiprocTCPBase", {"Convention Address.IPv4": (head, 1900)})


def join(kind, head):
    if kind == "ray":
        connected_ray(head)
        from shoal.agent.integrations.ray import join

        join()
    else:
        from shoal.agent.integrations.thespian import join

        join(thespian_system(head))


def keep(kind, head):
    if kind == "ray":
        connected_ray(head)
        from shoal.agent.integrations.ray import create_actor, worker_of

        create = partial(create_actor, RayGreeter)
    else:
        from shoal.agent.integrations.thespian import create_actor, worker_of

        create = partial(create_actor, thespian_system(head), "serving.Greeter")

    def start(**how):
        worker = worker_of(create(**how))
        print("created", worker.node, worker.claim_id, worker.state, flush=True)

    with supervise(NAME, count=2, start=start, gpus=1):
        threading.Event().wait()


def asking(kind, head):
    """Returns a function that asks one worker, and fails unless that answers."""
    if kind == "ray":
        ray = connected_ray(head)
        return lambda worker: ray.get(ray.get_actor(worker.handle, namespace="shoal").hello.remote(), timeout=PATIENCE)
    if kind == "thespian":
        from shoal.agent.integrations.thespian import address_of

        system = thespian_system(head)

        def ask(worker):
            with system.private() as own:  # a late answer must not be taken for the next one
                answer = own.ask(address_of(worker.handle), "hello", PATIENCE)
            assert answer == worker.node, answer

        return ask

    def fetch(worker):
        path, body = ("completion", b'{"prompt": "hi", "n_predict": 2}') if kind == "llama" else ("", None)
        with urllib.request.urlopen(f"http://{worker.handle}/{path}", body, PATIENCE) as answer:
            assert kind != "llama" or "hello" in json.load(answer)["content"]

    return fetch


def call(kind, head):
    ask, counts = asking(kind, head), Counter()
    with Client() as shoal:
        for key in itertools.cycle(map(str, range(20))):
            if Path("stop").exists():
                return
            for worker in shoal.workers(NAME, key=key):
                try:
                    ask(worker)
                except Exception as error:  # noqa: BLE001
                    print(worker, repr(error)[:300], file=sys.stderr, flush=True)
                    counts[f"failed on {worker.node}"] += 1
                else:
                    counts[worker.node] += 1
                    break
            else:
                counts["lost"] += 1
            Path("counts.new").write_text(json.dumps(counts))
            Path("counts.new").replace("counts")
            time.sleep(0.05)


if __name__ == "__main__":
    {"join": join, "supervise": keep, "call": call}[sys.argv[2]](sys.argv[1], sys.argv[3])

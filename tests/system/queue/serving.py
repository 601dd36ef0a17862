"""Programs that a user would write to keep workers running and to call them. Tests run them on simulated machines.

    serving.py KIND join HEAD        registers a running Ray or Thespian system with shoal
    serving.py KIND supervise HEAD   keeps two workers running
    serving.py KIND call HEAD        calls the workers until the file `stop` exists, and writes statistics to `counts`

KIND is http, llama, ray or thespian. HEAD is the IP address of the first machine (see `machines.py`).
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
# The client waits this many seconds for a worker's response, and then tries the next worker.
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
    """Starts Ray on all simulated machines of `site`, and registers it with shoal. Runs in the test process."""
    head = site.alpha.host.v4
    # Send Ray's output to a file, because its daemons would keep the test's pipe open.
    redirection = ">ray.log 2>&1 || { cat ray.log; exit 1; }"
    for machine in site.machines:
        head_options = f"--head --include-dashboard=false --temp-dir {site.local}/ray"
        role = head_options if machine is site.alpha else f"--address {head}:6379"
        node_options = f"--num-cpus=1 --object-store-memory=100000000 --node-ip-address {machine.host.v4}"
        machine.run(f"RAY_USAGE_STATS_ENABLED=0 RAY_AUTH_MODE=disabled ray start {role} {node_options} {redirection}")
    site.alpha.run(line(site, "ray", "join"))


def line(site, kind, step):
    """Returns the shell command that runs this script on a simulated machine of `site`, with its output in STEP.log.

    `kind` is http, llama, ray or thespian. `step` is join, supervise or call.
    """
    return f"exec python {__file__} {kind} {step} {site.alpha.host.v4} >>{step}.log 2>&1"


def connected_ray(head):
    """Connects to the Ray cluster whose head node has the IP address `head`, and returns the module `ray`."""
    os.environ["RAY_AUTH_MODE"] = "disabled"
    import ray

    ray.init(f"{head}:6379", _node_ip_address=head, log_to_driver=False)
    return ray


def thespian_system(head):
    return ActorSystem("multiprocTCPBase", {"Convention Address.IPv4": (head, 1900)})


def join(kind, head):
    """Registers a running "ray" or "thespian" system with shoal. `head` is the IP address of its head node."""
    if kind == "ray":
        connected_ray(head)
        from shoal.agent.integrations.ray import join

        join()
    else:
        from shoal.agent.integrations.thespian import join

        join(thespian_system(head))


def supervise_actors(kind, head):
    """Runs a supervisor that keeps two actors with one GPU each running, until this process is killed.

    `kind` is "ray" or "thespian", and `head` is the IP address of that system's head node.
    """
    if kind == "ray":
        connected_ray(head)
        from shoal.agent.integrations.ray import create_actor, worker_of

        create_greeter = partial(create_actor, RayGreeter)
    else:
        from shoal.agent.integrations.thespian import create_actor, worker_of

        create_greeter = partial(create_actor, thespian_system(head), "serving.Greeter")

    def start_worker(**options):
        worker = worker_of(create_greeter(**options))
        print("created", worker.node, worker.claim_id, worker.state, flush=True)

    with supervise(NAME, count=2, start=start_worker, gpus=1):
        threading.Event().wait()


def make_request_function(kind, head):
    """Returns a function that sends one request to a given worker, and raises an exception unless the worker responds.

    `kind` is the type of the workers: http, llama, ray or thespian. `head` is the IP address of Ray's or Thespian's
    head node.
    """
    if kind == "ray":
        ray = connected_ray(head)
        return lambda worker: ray.get(ray.get_actor(worker.handle, namespace="shoal").hello.remote(), timeout=PATIENCE)
    if kind == "thespian":
        from shoal.agent.integrations.thespian import address_of

        system = thespian_system(head)

        def ask(worker):
            # Use a private endpoint for each request, so that a late response is not mistaken for the response to the
            # next request.
            with system.private() as own:
                answer = own.ask(address_of(worker.handle), "hello", PATIENCE)
            assert answer == worker.node, answer

        return ask

    def fetch(worker):
        path, body = ("completion", b'{"prompt": "hi", "n_predict": 2}') if kind == "llama" else ("", None)
        with urllib.request.urlopen(f"http://{worker.handle}/{path}", body, PATIENCE) as answer:
            assert kind != "llama" or "hello" in json.load(answer)["content"]

    return fetch


def call(kind, head):
    """Sends requests to the workers until the file `stop` exists, and fails over to the next worker after an error.

    After each request, the JSON file `counts` holds the successes and failures for each node, and under "lost" the
    number of requests that no worker answered. `kind` and `head` select the type of the workers and their head node.
    """
    ask = make_request_function(kind, head)
    counts = Counter()
    with Client() as shoal:
        # Cycle through 20 routing keys. The key decides in which order the workers are tried.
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
    {"join": join, "supervise": supervise_actors, "call": call}[sys.argv[2]](sys.argv[1], sys.argv[3])

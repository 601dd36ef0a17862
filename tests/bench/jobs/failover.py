"""Measures how long an actor is gone after a power failure: under `supervise`, and by Ray's restart. Prints JSON.

    python tests/bench/jobs/failover.py [--rounds 1]

Needs root, Ray and sshd. Three machines in network namespaces run Ray and shoal, with their defaults. Two actors of
one class run on beta: a worker of `supervise`, and one with `max_restarts=-1`. Then beta's packets are dropped and its
processes killed. `shoal_s` and `ray_s` are the seconds from there to the first answer of each replacement. `verdict_s`:
until gossip declares beta dead on the supervisor's node. `asked_after_verdict_s`: from then to the call of `start`.
`first_start_s`: what Ray takes to start that actor in the healthy cluster, which is a floor for the rest.
"""

import argparse
import contextlib
import json
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[2] / "system"))
sys.path.insert(0, str(Path(__file__).parents[2] / "system/queue"))
import machines
import network_lab
import serving
from shoal.agent import Client, ShoalError, supervise


def wait_until(holds, what, within=180):
    until = time.monotonic() + within
    while True:
        with contextlib.suppress(ShoalError):
            if found := holds():
                return found
        assert time.monotonic() < until, f"timed out waiting for {what}"
        time.sleep(0.02)


def drive(head):
    """Runs on alpha. Prints a line when both actors answer, and then the monotonic times, which all machines share."""
    ray, times, shoal = serving.connected_ray(head), {}, Client()
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy
    from shoal.agent.integrations.ray import create_actor

    class Where:
        def node(self):
            return ray.get_runtime_context().get_node_id()

    def start(**how):
        times["asked"] = time.monotonic()
        create_actor(Where, **how)

    def worker():
        ready = [each for each in shoal.workers("where") if each.state == "ready" and each.node != "beta"]
        return ray.get_actor(ready[0].handle, namespace="shoal") if ready else None

    def await_answer(name, find):
        def answers():
            with contextlib.suppress(ray.exceptions.RayError):
                return (actor := find()) and ray.get(actor.node.remote(), timeout=300) != beta

        wait_until(answers, f"the actor of {name}", 300)
        times[name] = time.monotonic()

    beta = shoal.show("beta").runtime("ray").handle
    near = NodeAffinitySchedulingStrategy(beta, soft=True)
    restarted = ray.remote(max_restarts=-1)(Where).options(scheduling_strategy=near)

    def on_beta():
        """The affinity must be soft for the restart, so Ray may choose another node at first."""
        actor = restarted.remote()
        return actor if ray.get(actor.node.remote()) == beta else None

    own = wait_until(on_beta, "Ray's actor on beta")
    with supervise("where", count=1, start=start, gpus=1) as supervisor:
        assert supervisor.wait(180)[0].node == "beta"
        times["first_start"] = time.monotonic() - times["asked"]
        waiters = [
            threading.Thread(target=await_answer, args=each) for each in (("shoal", worker), ("ray", lambda: own))
        ]
        changes = shoal.watch(labels=False)
        next(changes)
        for waiter in waiters:
            waiter.start()
        print("ready", flush=True)
        next(change for change in changes if change.kind == "failed" and change.node.name == "beta")
        times["verdict"] = time.monotonic()
        for waiter in waiters:
            waiter.join()
    print(json.dumps(times), flush=True)


def one_round():
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="shoal-test-")))
        site = machines.Site(directory, stack.enter_context(network_lab.Network()), wait_until)
        for machine in site.machines:
            stack.callback(machine.switch_off)
            machine.boot()
            machine.run("ip route add default dev eth0", "root")
        site.await_cluster()
        serving.start_ray(site)
        for machine in (site.alpha, site.gamma):
            machine.call("cordon")
        wait_until(lambda: len(site.alpha.call("find")["nodes"]) == 1, "the cordons")
        driver = site.alpha.start("ann", f"exec python {__file__} --drive {site.alpha.host.v4}", stdout=subprocess.PIPE)
        assert "ready\n" in driver.stdout
        site.gamma.call("uncordon")
        time.sleep(10)  # Ray and the worker have settled, as they have long before a real failure
        off = time.monotonic()
        site.beta.switch_off()
        times = json.loads(next(line for line in driver.stdout if line.startswith("{")))
    figures = {f"{name}_s": times[name] - off for name in ("shoal", "ray", "verdict")}
    return figures | {
        "first_start_s": times["first_start"],
        "shoal_over_ray": figures["shoal_s"] / figures["ray_s"],
        "asked_after_verdict_s": times["asked"] - times["verdict"],
    }


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1)
    parser.add_argument("--drive", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.drive:
        drive(options.drive)
        return
    if why := network_lab.why_not():
        sys.exit(why)
    rounds = [one_round() for _ in range(options.rounds)]
    medians = {name: round(statistics.median(each[name] for each in rounds), 3) for name in rounds[0]}
    print(json.dumps({**medians, "rounds": rounds}, indent=2))


if __name__ == "__main__":
    main()

"""A switch restarts: half of 20 machines are cut off for 15 s, long enough for both halves to show the other dead."""

import time

import pytest

pytestmark = [pytest.mark.root, pytest.mark.big]

CUT_SECONDS = 15
WORKERS = 6
# It notes each start in the shared home, and runs until the test ends it.
TASK = "sh -c 'echo $SHOAL_NODE >>started; until [ -e finish ]; do sleep 1; done'"


def workers(machine):
    rows = machine.call("workers", {"name": "web"})["workers"]
    return sorted((row["node"], row["instance"], row["state"]) for row in rows)


def test_short_network_partition_loses_no_worker_and_no_job(site_of_20):
    site, started = site_of_20, site_of_20.home() / "started"
    near = site.alpha

    def until(holds, what):
        site.wait_until(holds, what, 120)

    # Each half has a supervisor, so each replaces the workers of the other, and both must choose the same surplus.
    line = (
        f"exec shoal supervise web --count {WORKERS} --gpus 1 -- python -Sm http.server {{port}} >>supervise.log 2>&1"
    )
    supervisors = [near.start("ann", line)]
    until(lambda: [state for *_, state in workers(near)] == ["ready"] * WORKERS, "all workers")
    before = workers(near)
    serving = {node for node, *_ in before}
    ordered = sorted(site.machines, key=lambda machine: (machine is not near, machine.name not in serving))
    halves, far = (ordered[::2], ordered[1::2]), ordered[1]  # so both halves have workers
    supervisors.append(far.start("ann", line))
    until(lambda: len(near.call("workers", {"name": "web"})["supervisors"]) == 2, "the second supervisor")
    jobs = [near.submit(f"--retries 1 --on {half[-1].name} --gpus 1 -- {TASK}") for half in halves]
    attached = near.start("ann", f"exec shoal exec --on {halves[1][-2].name} --gpus 1 -- {TASK}")
    until(lambda: started.exists() and len(started.read_text().split()) == 3, "the start of all jobs")

    site.network.cut(*([machine.name for machine in half] for half in halves))
    time.sleep(CUT_SECONDS)
    dead = [machine.call("status")["members"].get("dead") for machine in (near, far)]
    site.network.heal()
    assert dead == [10, 10]

    site.await_cluster()
    time.sleep(CUT_SECONDS)  # for orders that are still on their way
    until(lambda: len(workers(near)) == WORKERS, "the end of the surplus")
    assert workers(near) == before, (site.home() / "supervise.log").read_text()
    (site.home() / "finish").touch()
    assert attached.wait(120) == 0
    assert [(task["state"], task["attempt"]) for job in jobs for task in near.wait(job)] == [("done", 1)] * 2
    assert len(started.read_text().split()) == 3
    assert [supervisor.poll() for supervisor in supervisors] == [None, None]
    for supervisor in supervisors:
        supervisor.kill()
        supervisor.wait()

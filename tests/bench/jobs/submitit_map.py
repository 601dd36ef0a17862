"""Measures a submitit map on six GPUs beside submitit's local executor with six calls at a time. Prints JSON.

    python tests/bench/jobs/submitit_map.py [--calls 100]

The agents are those of `sweep.py`. The local executor would start all calls at once, so the next one is submitted when
a result is there. Its pause between two submissions is turned off, and results are looked for every 10 ms.
"""

import argparse
import contextlib
import json
import time

import submitit
from sweep import GPUS, enter_lab, timed


def on_shoal(calls):
    executor = submitit.AutoExecutor("shoal-logs", cluster="shoal")
    executor.update_parameters(gpus_per_node=1, timeout_min=5)
    assert [job.result() for job in executor.map_array(abs, range(calls))] == [*range(calls)]


def on_local(calls):
    executor = submitit.LocalExecutor("local-logs")
    executor.update_parameters(timeout_min=5)
    executor._throttling = 0
    jobs, running = [], []
    while len(jobs) < calls or running:
        if len(jobs) < calls and len(running) < GPUS:
            jobs.append(executor.submit(abs, len(jobs)))
            running.append(jobs[-1])
        else:
            time.sleep(0.01)
        running = [job for job in running if not job.paths.result_pickle.exists()]
    assert [job.result() for job in jobs] == [*range(calls)]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--calls", type=int, default=100)
    calls = parser.parse_args().calls
    with contextlib.ExitStack() as stack:
        enter_lab(stack)
        local, shoal = timed(lambda: on_local(calls)), timed(lambda: on_shoal(calls))
    figures = {"seconds": shoal, "local_seconds": local, "ratio": shoal / local}
    print(json.dumps({"calls": calls} | {name: round(value, 2) for name, value in figures.items()}))


if __name__ == "__main__":
    main()

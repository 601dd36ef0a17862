"""The calls that `query_costs.py` times inside a process of each release. Not a script to run by hand.

Takes the sockets of all agents, of which it asks the first, and prints the names of the measures as JSON. Then reads a
name from each line of input, and prints the median seconds and the mean CPU seconds of a call in one turn.
"""

import itertools
import json
import socket
import statistics
import struct
import sys
import time
import uuid
from functools import partial

from shoal.agent import Client

WANTED = "rack=r7"
# Seconds for an agent to finish its work. The CPU clock of a process lags while the process runs.
SETTLE_SECONDS = 0.001
CHANGES = 8
# Seconds in which all agents learn of a change.
SPREAD_SECONDS = 0.15


def cpu_seconds_of(pid):
    return time.clock_gettime((~pid << 3) | 2)  # as clock_getcpuclockid(3)


def cpu_seconds(pid):
    """Returns the CPU time of this thread, plus that of the process `pid` if it is not 0."""
    return time.thread_time() + (pid and cpu_seconds_of(pid))


def in_a_row(call, count, pid):
    """Returns the median seconds and the mean CPU seconds of `count` calls."""
    time.sleep(SETTLE_SECONDS)
    seconds, cpu_before = [], cpu_seconds(pid)
    for _ in range(count):
        began = time.perf_counter()
        call()
        seconds.append(time.perf_counter() - began)
    own_before_sleep = time.thread_time()
    time.sleep(SETTLE_SECONDS)
    sleep_cost = time.thread_time() - own_before_sleep
    return statistics.median(seconds), (cpu_seconds(pid) - cpu_before - sleep_cost) / count


def after_changes(call, change, pid):
    """Times the one call after each of several changes. A client keeps each response, and gets a notice for it."""
    pairs = []
    for _ in range(CHANGES):
        change()
        pairs.append(in_a_row(call, 1, pid))
    return [statistics.median(column) for column in zip(*pairs, strict=True)]


def in_all_agents(call, pids):
    """Returns the median seconds of a call, and the mean CPU seconds that it adds to this thread and to `pids`."""

    def used_with(action):
        seconds, before = [], time.thread_time() + sum(map(cpu_seconds_of, pids))
        for _ in range(CHANGES):
            seconds.append(in_a_row(action, 1, 0)[0])
            time.sleep(SPREAD_SECONDS)
        return statistics.median(seconds), time.thread_time() + sum(map(cpu_seconds_of, pids)) - before

    took, busy = used_with(call)
    _, idle = used_with(lambda: None)
    return took, (busy - idle) / CHANGES


def pid_of_agent(socket_path):
    with socket.socket(socket.AF_UNIX) as sock:
        sock.connect(socket_path)
        return struct.unpack("3i", sock.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]


def main(socket_path, *other_sockets):
    all_pids = [pid_of_agent(path) for path in (socket_path, *other_sockets)]
    pid, numbers = all_pids[0], itertools.count(1000)
    with Client(socket_path, 60) as shoal, Client(socket_path, 60) as other:

        def find():
            return shoal.find_suitable_nodes(WANTED)[0].addr

        def find_changed():
            return shoal.find_suitable_nodes("slots>=1000")[0].addr

        def change(key):
            other.set_labels({key: next(numbers)})

        def find_new():
            return shoal.find_suitable_nodes(f"{WANTED}, ram_mb>={next(numbers)}MiB")[0].addr

        def grant_and_release():
            (claim,) = shoal.call("reserve", {"claim_id": uuid.uuid4().hex, "gpus": 1, "node": "n0"})["claims"]
            shoal.release(claim["claim_id"], node=claim["node_id"])

        def in_memory(method, *arguments, **keywords):
            # A replica's stream would add to the agent's work in the other measures, so it is open only for this turn.
            with shoal.replica() as replica:
                call = partial(getattr(replica, method), *arguments, **keywords)
                call()
                return in_a_row(call, 200, 0)

        measures = {
            "a repeated query": partial(in_a_row, find, 400, pid),
            "a query after a change": partial(after_changes, find, partial(change, "n"), pid),
            "a query after a change of its label": partial(after_changes, find_changed, partial(change, "slots"), pid),
            "a first-seen query": partial(in_a_row, find_new, 50, pid),
            "`place` through `Client`": partial(in_a_row, partial(shoal.place, gpus=1), 30, pid),
            "a grant and its release": partial(in_a_row, grant_and_release, 10, pid),
            "a grant and its release, in all agents": partial(in_all_agents, grant_and_release, all_pids),
            "`find` in memory": partial(in_memory, "find_suitable_nodes", WANTED),
            "`place` in memory": partial(in_memory, "place", gpus=1),
            "`workers` in memory": partial(in_memory, "workers", "web", key="user-7"),
        }
        print(json.dumps(list(measures)), flush=True)
        for line in sys.stdin:
            print(json.dumps(measures[line.strip()]()), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])

"""The rows that `wide.py` times inside a process of each release. Not a script to run by hand.

Takes the sizes, and prints the name of each row's floor as JSON. Then reads the name of a row from each line of input,
and prints the CPU seconds of one call and of its floor. A row starts what it needs in its first turn.

The small cluster has three real agents, and a script stands in for ssh. The large one has one, whose view holds
invented nodes. These never change, so most rows ask something new each time, or ask through a new client.
"""

import asyncio
import contextlib
import ctypes
import hashlib
import http.client
import itertools
import json
import multiprocessing
import os
import random
import resource
import socket
import subprocess
import sys
import tempfile
import time
from functools import cache, partial
from pathlib import Path

import msgpack
import psutil
import trio
from jobs.sweep import SHOAL, enter_lab, shoal
from shoal.agent import AgentThread, Client, Config, __version__, aio, open_agent, submit
from shoal.agent.errors import TryAgain, Unreachable
from shoal.placement import Demand, Task, View, facts_of, place, select_best_node

from placement import NOW, cluster

NODES, LOG_MIB, TASKS, WAITING = map(int, sys.argv[1:])
# A turn repeats a call until the caller has used this much CPU time, so that the idle work of agents weighs little.
TURN_SECONDS = 0.03
# Seconds for the other processes to finish their work. The CPU clock of a process lags while the process runs.
SETTLE_SECONDS = 0.003
TIMEOUTS, MAX_REPEATS = (TryAgain, Unreachable), 5
PR_SET_CHILD_SUBREAPER = 36
EMBEDDED = {"detect": {"enabled": False}, "log": {"level": "error"}}
STACK = contextlib.ExitStack()
# Holds replicas and embedded agents for one row only, because they add to the cost of every change in the cluster.
ROW_STACK = contextlib.ExitStack()
NUMBERS = itertools.count(1000)


def own_cpu():
    """Returns the CPU seconds of this process and its ended children."""
    return time.process_time() + sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])


def cpu_of_descendants():
    """Returns the CPU seconds of the living descendants of this process, and of their ended children."""
    total = 0
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(OSError, psutil.Error):
            ended_children = sum(process.cpu_times()[2:4])
            total += time.clock_gettime((~process.pid << 3) | 2) + ended_children  # as clock_getcpuclockid(3)
    return total


def cost(call):
    """Returns the mean CPU seconds of a call. Batches double in size, since reading the clock costs more than some."""
    others, began, calls = cpu_of_descendants(), own_cpu(), 0
    while (own := own_cpu() - began) < TURN_SECONDS:
        for _ in range(calls + 1):
            call()
        calls += calls + 1
    time.sleep(SETTLE_SECONDS)
    return (own + cpu_of_descendants() - others) / calls


def patient_cost(call):
    """Repeats a turn in which an agent has not responded in time, as happens on a busy machine."""
    for _ in range(MAX_REPEATS):
        try:
            return cost(call)
        except TIMEOUTS as error:
            problem = error
        except subprocess.CalledProcessError as error:
            if error.returncode not in (kind.exit_code for kind in TIMEOUTS):
                raise
            problem = error
        print(f"repeating a turn: {problem}", file=sys.stderr)
    return cost(call)


def end_descendants():
    """Ends the job queue and its runners, which outlive the agents."""
    while processes := psutil.Process().children(recursive=True):
        for process in processes:
            with contextlib.suppress(psutil.Error):
                process.kill()
        psutil.wait_procs(processes)


def run(*words, **options):
    subprocess.run(words, check=True, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **options)


def pipeline(line):
    run("bash", "-o", "pipefail", "-c", line)


@cache
def small():
    enter_lab(STACK)
    return STACK.enter_context(Client(timeout=60))


async def serve_invented_nodes(path):
    async with open_agent(Config.of({**EMBEDDED, "gossip": {"bind": "127.0.0.1:0"}, "api": {"socket": path}})) as agent:
        roster = agent._agent.parts.roster
        for record in records(NODES):
            roster._view = roster.view.replace(record)
        Path(path).with_name("ready").touch()
        await trio.sleep_forever()


@cache
def large():
    folder = Path(STACK.enter_context(tempfile.TemporaryDirectory()))
    path = str(folder / "api.sock")
    server = multiprocessing.get_context("spawn").Process(target=trio.run, args=(serve_invented_nodes, path))
    server.start()
    while server.is_alive() and not (folder / "ready").exists():
        time.sleep(0.05)
    return STACK.enter_context(Client(path, 60))


@cache
def in_memory(scene):
    return ROW_STACK.enter_context(scene().replica())


@cache
def embedded():
    gossip = {"bind": "127.0.0.1:0", "seeds": [small().status()["addr"]]}
    agent = ROW_STACK.enter_context(AgentThread(Config.of({**EMBEDDED, "gossip": gossip, "api": "none"})))
    agent.wait(3, requirement="gpu_nvidia", timeout=60)
    return agent


@cache
def members_of(scene):
    return scene().call("members")["nodes"]


def scan(scene):
    return max((node for node in members_of(scene) if node["labels"].get("gpu_nvidia")), key=lambda node: node["name"])


@cache
def echo_process():
    ours, theirs = multiprocessing.Pipe()
    STACK.enter_context(subprocess.Popen(["cat"], stdin=theirs.fileno(), stdout=theirs.fileno()))
    return STACK.enter_context(ours)


def echo(scene, count):
    """Encodes nodes and decodes them, with one round trip to another process: the least that a query has to do."""
    echo_process().send_bytes(b"find")
    echo_process().recv_bytes()
    return msgpack.unpackb(msgpack.packb(members_of(scene)[:count]))


def new_requirement():
    return f"gpu_nvidia, ram_mb>={next(NUMBERS) % 60_000}MiB"


def new_memory():
    return f"{1 + next(NUMBERS) % 20_000}MiB"


QUERIES = {
    "a repeated `find`": lambda shoal: shoal.find("gpu_nvidia", 1),
    "a first-seen `find`": lambda shoal: shoal.find(new_requirement(), 1),
    "`place` of a new demand": lambda shoal: shoal.place(memory=new_memory()),
    "`place` with a new requirement": lambda shoal: shoal.place(cpus=1, require=new_requirement()),
    "`place` of a model": lambda shoal: shoal.place("run llama3:8b"),
    "`workers`": lambda shoal: shoal.workers("web"),
}
LISTINGS = {
    "`members`": lambda shoal: shoal.members(),
    "`find` of all": lambda shoal: shoal.find(new_requirement()),
    "`explain`": lambda shoal: shoal.explain(new_requirement()),
    "`capacity`": lambda shoal: shoal.capacity(),
    "the first event of `watch`": lambda shoal: next(shoal.watch()),
    "a replica's first `find`": lambda shoal: shoal.replica().find("gpu_nvidia", 1),
}
COMMANDS = (
    "members",
    "members -o json",
    "find gpu_nvidia --limit 1",
    "explain gpu_nvidia",
    "place --cpus 1",
    "top -o json",
)
PYTHON_START = "`python -c pass`", partial(run, sys.executable, "-c", "pass")


def through_new_client(scene, ask):
    with Client(scene().socket_path, 60) as shoal:
        ask(shoal)


def query_rows(size, scene):
    """A scan of three nodes is no floor for a query, since it neither reads a request nor builds an answer."""
    one_node, all_nodes = (
        ("an echo of one node", partial(echo, scene, 1)),
        ("an echo of all", partial(echo, scene, None)),
    )
    in_memory_floor = one_node if scene is small else ("a scan", partial(scan, scene))
    for name, ask in QUERIES.items():
        yield f"{size}, Client: {name}", lambda ask=ask: ask(scene()), one_node
        yield f"{size}, replica: {name}", lambda ask=ask: ask(in_memory(scene)), in_memory_floor
    for name, ask in LISTINGS.items():
        yield f"{size}, new Client: {name}", partial(through_new_client, scene, ask), all_nodes
    for line in COMMANDS:
        command = SHOAL, *line.split(), "--socket"
        yield f"{size}, command: `{line}`", lambda command=command: run(*command, scene().socket_path), PYTHON_START


async def hundred_finds():
    async with aio.Client(small().socket_path) as shoal:
        for _ in range(100):
            await shoal.find(new_requirement(), 1)


@cache
def web():
    connection = STACK.enter_context(contextlib.closing(http.client.HTTPConnection("localhost")))
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(str(Path(small().socket_path).with_suffix(".http.sock")))
    return connection


def get(path):
    web().request("GET", path)
    response = web().getresponse()
    assert response.status == 200, response.read()
    return response.read()


def reserve(node):
    with small().reserve(gpus=1, node=node):
        pass


def live_rows():
    one_node = "an echo of one node", partial(echo, small, 1)
    hundred = "100 echoes", lambda: [echo(small, 1) for _ in range(100)]
    for name, ask in QUERIES.items():
        yield f"small, embedded: {name}", lambda ask=ask: ask(embedded()), one_node
    yield "small, asyncio: 100 first-seen queries", lambda: asyncio.run(hundred_finds()), hundred
    yield "small, trio: 100 first-seen queries", partial(trio.run, hundred_finds), hundred
    for path in ("/v1/find?requirement=gpu_nvidia&limit=1", "/v1/members", "/metrics"):
        yield f"small, HTTP: `{path}`", partial(get, path), one_node
    yield "small, Client: `set_labels`", lambda: small().set_labels({"mark": next(NUMBERS)}), one_node
    yield "small, Client: a local reservation", partial(reserve, "a"), one_node
    yield "small, Client: a remote reservation", partial(reserve, "b"), one_node


@cache
def records(count):
    return cluster(random.Random(1), count)


@cache
def prepared(count):
    return [facts_of(record, "") for record in records(count)], View.of(records(count))


def library_rows(size, count):
    def task():
        return Task(demand=Demand(memory_mb=1 + next(NUMBERS) % 20_000))

    floor = "a scan", lambda: max(records(count), key=lambda node: node.capabilities.get("ram_mb"))
    calls = {
        "`select_best_node`": lambda: select_best_node(prepared(count)[0], Task(min_free_ram_mb=2048)),
        "`select_best_node` by a text": lambda: select_best_node(prepared(count)[0], "run llama3:8b"),
        "`place` of a new demand": lambda: place(prepared(count)[1], task(), now=NOW),
        "`place` by a text": lambda: place(prepared(count)[1], "run llama3:8b", now=NOW),
    }
    return ((f"{size}, library: {name}", call, floor) for name, call in calls.items())


@cache
def big_file():
    small()
    Path("big").write_bytes(b"epoch 3, batch 1207, loss 0.4182, 5120 tokens a second, lr 3e-4\n" * (LOG_MIB << 14))
    return "big"


def finished_job(*words):
    small()
    job = shoal("submit", *words)
    shoal("wait", "--job", job)
    return job


@cache
def job_with_log(node):
    return finished_job("--on", node, "--", "cat", big_file())


@cache
def waiting_array():
    """Returns a job whose tasks wait, because a claim holds the GPUs of their node."""
    finished_job("--", "true")
    shoal("claim", "c", "--gpus", "2", "--ttl", "1h")
    return shoal("submit", "--on", "c", "--gpus", "1", "--array", f"1-{WAITING}", "--", "true")


def job_rows():
    cat = "`cat` into a pipe", lambda: pipeline(f"cat {big_file()} | cat")
    xargs = "`xargs`", partial(run, "xargs", "-P6", "-n1", "true", input=b"x\n" * TASKS)
    for where, node in (("local", "a"), ("remote", "b")):
        execute = f"{SHOAL} exec --on {node} --"
        yield f"jobs: a {where} `exec`", lambda line=execute: small() and pipeline(f"{line} true"), PYTHON_START
        yield f"jobs: {where} output of `exec`", lambda line=execute: pipeline(f"{line} cat {big_file()} | cat"), cat
        yield f"jobs: a {where} log", lambda node=node: pipeline(f"{SHOAL} logs {job_with_log(node)} | cat"), cat
    yield "jobs: the tail of a remote log", lambda: shoal("logs", "-n", "10", job_with_log("b")), PYTHON_START
    yield "jobs: `submit()` and its wait", lambda: small() and submit(["true"]).wait(), PYTHON_START
    yield "jobs: trivial tasks", partial(finished_job, "--gpus", "1", "--array", f"1-{TASKS}", "--", "true"), xargs
    yield "long queue: `jobs`", lambda: waiting_array() and shoal("jobs"), PYTHON_START
    yield "long queue: `jobs ARRAY`", lambda: shoal("jobs", waiting_array()), PYTHON_START
    yield "long queue: `submit()` and `cancel`", lambda: waiting_array() and submit(["true"]).cancel(), PYTHON_START


@cache
def project(file_count):
    """Returns a folder with this many small files in `src`."""
    small()
    folder = Path(f"project{file_count}").absolute()
    for number in range(file_count):
        path = folder / "src" / str(number // 100) / f"{number}.py"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"x = {number}\n" * 100)
    return folder


def in_project(file_count, *words):
    with contextlib.chdir(project(file_count)):
        return shoal(*words)


def sweep_with_sent_files(file_count):
    task = "sh", "-c", "mkdir -p out; echo $SHOAL_JOB >out/$SHOAL_TASK"
    job = in_project(file_count, "submit", "--send", "src", "--fetch", "out/{}", "--array", "1-6", "--", *task)
    shoal("wait", "--job", job)


def sending_rows(size, file_count):
    def copy():
        pipeline(f"cp -a {project(file_count)}/src copy && rm -r copy")

    one_copy, six_copies = ("`cp -a` and `rm -r`", copy), ("six times that", lambda: [copy() for _ in range(6)])
    send = partial(in_project, file_count, "exec", "--on", "b", "--send", "src")
    yield f"{size}, sent files: `exec`", partial(send, "--", "true"), one_copy
    yield f"{size}, sent files: `exec` that fetches all", partial(send, "--fetch", "src", "--", "true"), one_copy
    yield f"{size}, sent files: a sweep of six", partial(sweep_with_sent_files, file_count), six_copies
    if __version__ != "0.19.0":
        yield f"{size}, sent files: `files`", partial(in_project, file_count, "files"), PYTHON_START


def wait_until_running(job, attempt=1):
    assert Path("attempts").read_text() == f"{job} {attempt}\n"  # a pipe, which the job writes to
    return job


@cache
def running_job():
    small()
    os.mkfifo("attempts")
    task = "sh", "-c", "echo $SHOAL_JOB $SHOAL_ATTEMPT >attempts; exec sleep 1d"
    return wait_until_running(shoal("submit", "--on", "b", "--gpus", "0.5", "--", *task))


def requeue(attempts):
    shoal("cancel", "--requeue", running_job())
    wait_until_running(running_job(), next(attempts))


@cache
def script_with_steps():
    small()
    Path("steps.sh").write_text("#!/bin/bash\n#SBATCH --time=5\n" + "srun -o step.log true\n" * 5)
    return "steps.sh"


def sharing_rows():
    for line in ("gpus", "claims", "usage", "jobs --everyone"):
        yield f"sharing: `{line}`", lambda line=line: running_job() and shoal(*line.split()), PYTHON_START
    yield "sharing: `jobs` of a running job", lambda: shoal("jobs", running_job()), PYTHON_START
    yield "jobs: a script with five `srun`", lambda: finished_job(script_with_steps()), PYTHON_START
    if __version__ != "0.19.0":
        xargs = "`xargs`", partial(run, "xargs", "-P6", "-n1", "true", input=b"x\n" * TASKS)
        tasks = "--preemptible", "--gpus", "1", "--array", f"1-{TASKS}", "--", "true"
        yield "sharing: preemptible trivial tasks", partial(finished_job, *tasks), xargs
        yield "sharing: `exec --job`", lambda: shoal("exec", "--job", running_job(), "--", "true"), PYTHON_START
        yield "sharing: a requeue until the next start", partial(requeue, itertools.count(2)), PYTHON_START


def host_slot(slot):
    slot.ready("handle")
    slot.lost.wait()


@cache
def full_pool(slots):
    pool = ROW_STACK.enter_context(small().pool(f"pool{next(NUMBERS)}", slots=slots, run=host_slot))
    for key in range(20 * slots):
        pool.call(str(key), lambda _owner: None)
    return pool


def fill_and_leave_pool(slots):
    with ROW_STACK:
        full_pool(slots)
    full_pool.cache_clear()


def pool_rows(size, slots):
    def call():
        full_pool(slots).call(str(next(NUMBERS)), lambda _owner: None)

    reservations = "a reservation for each slot", lambda: [reserve("a") for _ in range(slots)]
    yield f"{size}, pool: filling and leaving", partial(fill_and_leave_pool, slots), reservations
    yield f"{size}, pool: `call`", call, ("a hash of the key", lambda: hashlib.blake2b(b"%d" % next(NUMBERS)).digest())


def main():
    # Adopt the processes that detach themselves, so that their CPU time counts.
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    groups = query_rows("small", small), live_rows(), query_rows("large", large)
    groups += library_rows("small", 16), library_rows("large", NODES)
    groups += pool_rows("small", 2), pool_rows("large", 32), sending_rows("small", 3), sending_rows("large", 2 * NODES)
    groups += sharing_rows(), job_rows()
    rows = {name: (call, *floor) for name, call, floor in itertools.chain(*groups)}
    print(json.dumps({name: floor_name for name, (_, floor_name, _) in rows.items()}), flush=True)
    with STACK:
        STACK.callback(end_descendants)
        for name, turns in itertools.groupby(map(str.strip, sys.stdin)):
            call, _, floor = rows[name]
            with ROW_STACK:
                for _ in turns:
                    print(json.dumps([patient_cost(call), patient_cost(floor)]), flush=True)
            in_memory.cache_clear()
            embedded.cache_clear()
            full_pool.cache_clear()


if __name__ == "__main__":
    main()

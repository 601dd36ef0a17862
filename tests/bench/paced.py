"""Times the queries of a caller who asks seldom, among 16 nodes, beside serf and a floor. Linux only. Prints JSON.

    paced.py [--calls 15] [--period 2]

Needs `serf` (Debian: apt install serf). A caller who asks every two seconds gets no reused response, and finds the
processor's caches cold. Both systems encrypt. shoal's other 15 agents detect this machine, so their loads change.
The floor is a trio server that decodes a msgpack request from a Unix socket, and responds with about 600 bytes.

The kinds of calls take turns within each period. `cpu_us` is the CPU time of the caller and the server that it asks,
and `elapsed_us` the time that the caller waits. Both are medians of the calls.
"""

import argparse
import contextlib
import itertools
import json
import multiprocessing
import socket
import statistics
import tempfile
import time
from pathlib import Path

import msgpack
import trio
from claim_cycle import start_agent
from query_turns import WANTED, in_a_row, pid_of_agent
from routers import await_listener, leave_the_network
from shoal.agent import Client
from socket_queries import LIVE_NODES, serf_query

WARM_UP_CALLS = 30


def serve_floor(path):
    async def respond(sock):
        requests = msgpack.Unpacker()
        with sock:
            while data := await sock.recv(1 << 16):
                requests.feed(data)
                for request in requests:
                    await sock.send(
                        msgpack.packb({"id": request["id"], "ok": {f"key{n}": "x" * 22 for n in range(20)}})
                    )

    async def accept():
        with trio.socket.socket(socket.AF_UNIX) as listener:
            await listener.bind(path)
            listener.listen()
            async with trio.open_nursery() as nursery:
                while True:
                    nursery.start_soon(respond, (await listener.accept())[0])

    trio.run(accept)


def start_floor(stack, folder):
    """Returns the floor's call, and the id of the process that serves it."""
    path = str(folder / "floor.sock")
    server = multiprocessing.get_context("spawn").Process(target=serve_floor, args=(path,))
    server.start()
    stack.callback(server.kill)
    await_listener(socket.AF_UNIX, path)
    sock = stack.enter_context(socket.socket(socket.AF_UNIX))
    sock.connect(path)

    def call():
        sock.sendall(msgpack.packb({"id": 1, "call": "find", "args": {"requirement": WANTED}}))
        return msgpack.unpackb(sock.recv(1 << 16))

    return call, server.pid


def start_shoal(stack, folder):
    """Returns shoal's calls by name, each with the id of the process that serves it."""
    (folder / "empty.toml").touch()
    first = start_agent(folder, "n0", None, stack)
    first.set_labels({"rack": "r0"})
    for number in range(1, LIVE_NODES):
        node = start_agent(folder, f"n{number}", first.status()["addr"], stack, detects=True)
        node.set_labels({"rack": f"r{number}"})
    first.wait(LIVE_NODES, 120, requirement="has(rack)")
    # Each kind has its own client, so that no client asks more than once in a period.
    repeats, varies, places = (stack.enter_context(Client(first.socket_path, 60)) for _ in range(3))
    numbers = itertools.count(1000)
    calls = {
        "find": lambda: repeats.find_suitable_nodes(WANTED)[0].addr,
        "find_first_seen": lambda: varies.find_suitable_nodes(f"{WANTED}, ram_mb>={next(numbers)}MiB")[0].addr,
        "place": lambda: places.place(gpus=1).ok,
    }
    return {name: (call, pid_of_agent(first.socket_path)) for name, call in calls.items()}


def measure(kinds, calls, period_s):
    for call, pid in kinds.values():
        in_a_row(call, WARM_UP_CALLS, pid)
    time.sleep(period_s)
    times = {name: [] for name in kinds}
    for _ in range(calls):
        for name, (call, pid) in kinds.items():
            next_at = time.monotonic() + period_s / len(kinds)
            times[name].append(in_a_row(call, 1, pid))
            time.sleep(max(0, next_at - time.monotonic()))
    figures = {}
    for name, pairs in times.items():
        elapsed_us, cpu_us = (round(1e6 * statistics.median(column)) for column in zip(*pairs, strict=True))
        figures[name] = {"cpu_us": cpu_us, "elapsed_us": elapsed_us}
    return figures


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--calls", type=int, default=15, help="of each kind")
    parser.add_argument("--period", type=float, default=2.0, help="seconds between two calls of a kind")
    given = parser.parse_args()
    leave_the_network()  # Detection may ask for a cloud's metadata.
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        kinds = start_shoal(stack, Path(name))
        serf, serf_call, _ = serf_query(stack)
        kinds |= {"serf": (serf_call, serf.pid), "floor": start_floor(stack, Path(name))}
        print(json.dumps(measure(kinds, given.calls, given.period)))


if __name__ == "__main__":
    main()

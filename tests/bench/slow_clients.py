"""Measures what clients of the local socket cost an agent: idle ones, a burst, and slow ones. Prints JSON.

    python tests/bench/slow_clients.py [idle connections]

The script also sends pings to the gossip port and measures their acks. The goals: 4000 idle connections need less than
64 MiB, 1000 clients connect at once without an error, and 200 slow clients delay no ack by 20 ms.
"""

import json
import random
import resource
import socket
import statistics
import struct
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

import msgpack
import psutil
from shoal.agent.client import Client
from shoal.agent.errors import ShoalError
from shoal.gossip import Identity, Node, Send, Settings

PINGS = 400
PING_PAUSE = 0.005
SLOW = 200
CONFIG = """
[node]
name = "bench"
[gossip]
bind = "127.0.0.1:0"
profile = "local"
[api]
socket = "{socket}"
group = "no-such-group-here"
[detect]
enabled = false
"""


def frame(call):
    payload = msgpack.packb({"id": 1, "call": call})
    return struct.pack("<I", len(payload)) + payload


def connected(path):
    sock = socket.socket(socket.AF_UNIX)
    sock.settimeout(20)
    sock.connect(path)
    return sock


def idle(path, process, count):
    """Returns the megabytes that idle connections need. Each client has made one call."""
    before = process.memory_info().rss
    socks = [connected(path) for _ in range(count)]
    try:
        for sock in socks:
            sock.recv(1 << 16)
            sock.sendall(frame("version"))
            sock.recv(1 << 16)
        return round((process.memory_info().rss - before) / (1 << 20), 1)
    finally:
        for sock in socks:
            sock.close()


def burst(path, count):
    """Connects from this many threads at once. Returns the seconds until all had an answer, and the errors."""
    go, errors = threading.Event(), []

    def ask():
        go.wait()
        try:
            with Client(path) as client:
                client.version()
        except ShoalError as error:
            errors.append(str(error))

    threads = [threading.Thread(target=ask) for _ in range(count)]
    for thread in threads:
        thread.start()
    begun = time.monotonic()
    go.set()
    for thread in threads:
        thread.join()
    return {"seconds": round(time.monotonic() - begun, 3), "errors": len(errors)}


def acks(to):
    """Returns the milliseconds until a ping is answered: median, 99th percentile and maximum."""
    times = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("127.0.0.1", 0))
        sock.settimeout(2)
        me = Identity(node_id=b"a node of bench!", generation=1000, boot_id=b"boot id!")
        node = Node(me, Settings.local(), random.Random(1), advertise=sock.getsockname())
        node.start(0.0)
        for _ in range(PINGS):
            node._parts.unknown_senders.ping_address(to, 0.0)
            (send,) = [effect for effect in node._core.take_effects() if isinstance(effect, Send)]
            begun = time.perf_counter()
            sock.sendto(send.data, to)
            sock.recv(2048)
            times.append(1000 * (time.perf_counter() - begun))
            time.sleep(PING_PAUSE)
    return {
        "median": round(statistics.median(times), 2),
        "of_100": round(statistics.quantiles(times, n=100)[-1], 2),
        "worst": round(max(times), 2),
    }


def slow(path, stop):
    """Runs slow clients: some send requests byte by byte, some do not read answers, some send nothing."""
    socks = [connected(path) for _ in range(SLOW)]
    questions = frame("members") * 50
    for number, sock in enumerate(socks):
        sock.setblocking(False)
        if number % 4 == 0:
            sock.send(struct.pack("<I", 1 << 20))
    while not stop.wait(0.01):
        for number, sock in enumerate(socks):
            try:
                sock.send((b"\x81", questions, frame("version"), b"")[number % 4])
            except OSError:
                continue
    for sock in socks:
        sock.close()


def main():
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 4000
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    with tempfile.TemporaryDirectory() as directory:
        path = f"{directory}/api.sock"
        config = Path(directory, "shoal.toml")
        config.write_text(CONFIG.format(socket=path))
        command = [sys.executable, "-m", "shoal.agent.cli", "run", "--config", str(config)]
        with subprocess.Popen(command, stderr=subprocess.DEVNULL) as agent:
            try:
                print(json.dumps(measured(path, psutil.Process(agent.pid), count)))
            finally:
                agent.terminate()


def measured(path, process, count):
    until = time.monotonic() + 20
    while not Path(path).exists() and time.monotonic() < until:
        time.sleep(0.02)
    with Client(path) as client:
        host, _, port = client.status()["addr"].rpartition(":")
    to = (host, int(port))
    found = {"idle_connections": count}
    found["idle_mib"] = idle(path, process, count)
    found["burst_of_1000"] = burst(path, 1000)
    found["acks_alone_ms"] = acks(to)
    crowd = subprocess.Popen([sys.executable, __file__, "--slow", path], stdin=subprocess.PIPE)
    time.sleep(1)
    found[f"acks_with_{SLOW}_slow_clients_ms"] = acks(to)
    crowd.communicate()
    return found


if __name__ == "__main__":
    if sys.argv[1:2] == ["--slow"]:
        ended = threading.Event()
        threading.Thread(target=lambda: (sys.stdin.read(), ended.set()), daemon=True).start()
        slow(sys.argv[2], ended)
    else:
        main()

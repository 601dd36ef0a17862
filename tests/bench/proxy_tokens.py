"""Measures the CPU time that `shoal proxy` and HAProxy spend on a streamed token. Linux only. Prints JSON.

Run: `python tests/bench/proxy_tokens.py [ROUNDS [EARLIER/bin/shoal]]`. This process is both the worker and the clients.
It sends a stream's next token only when the last has arrived, so a proxy that falls behind cannot pass two at once.
The proxies take short turns, because the speed of a shared core changes within seconds.
"""

import contextlib
import json
import shutil
import signal
import socket
import statistics
import sys
import tempfile
import time
from functools import partial
from pathlib import Path

from proxy import BODY, CHAT, HAPROXY, HEAD, PIECE, STREAMS, request
from routers import await_listener, free_ports, start, start_router

TOKENS_A_TURN = 10


def cpu_us(process):
    """Reads the scheduler's own count, because the usual CPU times come in steps of 10 ms."""
    return sum(int(each.read_text().split()[0]) for each in Path(f"/proc/{process.pid}/task").glob("*/schedstat")) / 1e3


def read_until(connection, end):
    data = b""
    while not data.endswith(end):
        if not (more := connection.recv(1 << 16)):
            sys.exit("a proxy has closed a connection")
        data += more


def open_stream(stack, listener, port):
    """Returns the worker's end and the client's end of a response that has begun."""
    client = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
    client.sendall(request(CHAT))
    worker = stack.enter_context(listener.accept()[0])
    worker.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    read_until(worker, BODY)
    worker.sendall(HEAD + PIECE)
    read_until(client, b"x\r\n")
    return worker, client


def batched(process, streams):
    """Gives all streams a token at once, as an engine does that computes them in one batch."""
    process.send_signal(signal.SIGSTOP)  # or the batch would depend on whether the proxy has a core of its own
    for worker, _ in streams:
        worker.sendall(PIECE)
    process.send_signal(signal.SIGCONT)
    for _, client in streams:
        read_until(client, b"x\r\n")


def one_by_one(_process, streams):
    for worker, client in streams:
        worker.sendall(PIECE)
        read_until(client, b"x\r\n")


def tokens_turn(send_tokens, process, streams):
    for _ in range(TOKENS_A_TURN):
        send_tokens(process, streams)
    return TOKENS_A_TURN * STREAMS


def compare(ways, take_turn, rounds):
    """Returns each way's median CPU time for a unit of work, and shoal's ratios. `take_turn` returns its units."""
    turns = {way: [] for way in ways}
    for _ in range(rounds):
        for way, (process, connections) in ways.items():
            before = cpu_us(process)
            units = take_turn(process, connections)
            turns[way].append((cpu_us(process) - before) / units)
    figures = {f"{way}_us": round(statistics.median(each), 1) for way, each in turns.items()}
    for way in ways.keys() - {"shoal"}:
        ratios = (ours / theirs for ours, theirs in zip(turns["shoal"], turns[way], strict=True))
        figures[f"ratio_to_{way}"] = round(statistics.median(ratios), 2)
    return figures


def start_proxies(stack, worker_port, earlier, haproxy_options=""):
    """Returns the port and the process of shoal's proxy, and if possible of an earlier release's and of HAProxy."""
    started = {}
    for way, router in {"shoal": "shoal", "earlier": earlier}.items():
        if router:
            (started[way],) = start_router(stack, router, [worker_port]).items()
    if haproxy := shutil.which("haproxy") or shutil.which("/usr/sbin/haproxy"):
        (port,), path = free_ports(1), Path(stack.enter_context(tempfile.TemporaryDirectory()), "haproxy.cfg")
        path.write_text(HAPROXY.format(port, worker_port) + haproxy_options)
        started["haproxy"] = port, start(stack, haproxy, "-n", "400", "-f", path)
        await_listener(socket.AF_INET, ("127.0.0.1", port))
    time.sleep(6)  # a new shoal process loads the rest of its code after 5 s
    return started


def main(rounds=30, earlier=None):
    socket.setdefaulttimeout(60)
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        started = start_proxies(stack, listener.getsockname()[1], earlier, "    option http-no-delay\n")
        ways = {
            way: (process, [open_stream(stack, listener, port) for _ in range(STREAMS)])
            for way, (port, process) in started.items()
        }
        scenes = batched, one_by_one
        print(json.dumps({each.__name__: compare(ways, partial(tokens_turn, each), int(rounds)) for each in scenes}))


if __name__ == "__main__":
    main(*sys.argv[1:])

"""Measures the CPU time that `shoal proxy`, HAProxy and a bare relay spend on a request. Linux only. Prints JSON.

Run: `python tests/bench/proxy_requests.py [ROUNDS [EARLIER/bin/shoal]]`. Requests have the headers of OpenAI's Python
client, and get a short response. The relay is the floor for a proxy in trio: it opens a connection for each request and
copies the bytes, but parses nothing. All take short turns, because the speed of a shared core changes within seconds.
"""

import contextlib
import json
import multiprocessing
import socket
import struct
import sys
import time

import trio
from proxy import CALLERS, CHAT, END, request, work
from proxy_tokens import compare, read_until, start_proxies
from routers import await_listener, free_ports

REQUESTS_A_TURN = 6
_TURN = [{"role": role, "content": "a word, " * 256} for role in ("user", "assistant")]
# The two kinds of bodies have about 0.5 and 33 KiB. The relay recognises the end of a request by `BODY_END`.
BODY_END = b'"model": "chat"}'
SHORT, LONG = (
    json.dumps({"messages": messages, "model": "chat"}).encode()
    for messages in ([{"role": "user", "content": "x" * 500}], _TURN * 8)
)
# Each scene has the number of callers that ask at once, and their body.
SCENES = {"short": (CALLERS, SHORT), "long": (CALLERS, LONG), "short_alone": (1, SHORT)}


def relay(port, worker_port):
    async def read(sock, end):
        data = b""
        while not data.endswith(end):
            await trio.lowlevel.wait_readable(sock)
            if not (more := sock.recv(1 << 16)):
                return b""
            data += more
        return data

    async def serve(client):
        with client:
            while data := await read(client, BODY_END):
                with socket.create_connection(("127.0.0.1", worker_port)) as worker:
                    worker.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    worker.sendall(data)
                    client.sendall(await read(worker, END))
                    trio.lowlevel.notify_closing(worker)
            trio.lowlevel.notify_closing(client)

    async def accept():
        with socket.create_server(("127.0.0.1", port)) as listener:
            async with trio.open_nursery() as nursery:
                while True:
                    await trio.lowlevel.wait_readable(listener)
                    nursery.start_soon(serve, listener.accept()[0])

    trio.run(accept)


def spawn(stack, function, port, *arguments):
    process = multiprocessing.get_context("spawn").Process(target=function, args=(port, *arguments))
    process.start()
    stack.callback(process.kill)
    await_listener(socket.AF_INET, ("127.0.0.1", port))
    return process


def measure(ways, callers, body, rounds):
    data = request(CHAT, body)

    def take_turn(_process, clients):
        for _ in range(REQUESTS_A_TURN):
            for client in clients[:callers]:
                client.sendall(data)
            for client in clients[:callers]:
                read_until(client, END)
        time.sleep(0.005)  # The CPU clock of a process lags while it runs.
        return REQUESTS_A_TURN * callers

    return compare(ways, take_turn, rounds)


def main(rounds=30, earlier=None):
    socket.setdefaulttimeout(60)
    with contextlib.ExitStack() as stack:
        worker_port, relay_port = free_ports(2)
        spawn(stack, work, worker_port)
        started = {"relay": (relay_port, spawn(stack, relay, relay_port, worker_port))}
        started |= start_proxies(stack, worker_port, earlier)
        ways = {
            way: (process, [stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(CALLERS)])
            for way, (port, process) in started.items()
        }
        print(json.dumps({name: measure(ways, *scene, int(rounds)) for name, scene in SCENES.items()}))


if __name__ == "__main__":
    main(*sys.argv[1:])
